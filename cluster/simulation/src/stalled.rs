//! Scenario: disks hang, so nodes answer heartbeats and no proposal ends. There are no other faults.

use std::time::Duration;

use blixard_node::state::{Command, NodeChange};

use crate::agentless::keep_running;
use crate::disk::Mood;
use crate::run::scene;
use crate::takeover::occupied;

/// All disks hang just when a node has to record that its agent enforces leases. Returns
/// whether all VMs of that node kept running for this time.
///
/// # Errors
/// What went wrong.
pub fn during_a_record(seed: u64, time: Duration) -> Result<bool, String> {
    scene(seed, 3, async |world| {
        let node = occupied(world, false).await?;
        let own = world.running.get(node).ok_or("the node does not run")?.consensus;
        let mut revisions = own.replica().revisions();
        let forget = Command::Node { node, change: NodeChange::Leased(false) };
        let applied =
            revisions.wait_for(|_| own.replica().state().node(node).is_some_and(|n| !n.offer.leased));
        let (proposed, _) = tokio::join!(world.propose(forget), async { applied.await.is_ok() });
        proposed?;
        world.places.values().for_each(|place| place.machine.disk.set_mood(Mood::Hung));
        keep_running(world, node, time).await
    })
}
