//! Scenario: the only node of a cluster is recorded as down, which older versions accepted.

use std::time::Duration;

use blixard_node::state::{Command, NodeChange, NodeStatus};

use crate::run::scene;

/// Returns the status of the node after this time.
///
/// # Errors
/// What went wrong.
pub fn declared_down(seed: u64, time: Duration) -> Result<NodeStatus, String> {
    scene(seed, 1, async |world| {
        let consensus = world.some().ok_or("no node runs")?.consensus;
        let node = consensus.node();
        world.propose(Command::Node { node, change: NodeChange::ForceDown }).await?;
        tokio::time::sleep(time).await;
        let status = consensus.replica().state().node(node).map(|node| node.offer.status);
        status.ok_or_else(|| "the node has no record".into())
    })
}
