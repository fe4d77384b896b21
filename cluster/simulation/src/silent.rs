//! Scenario: the leader stops answering while another node waits for it. There are no other faults.

use std::time::Duration;

use blixard_node::state::Command;
use blixard_node::state::placement::NodeChange;

use crate::agentless::keep_running;
use crate::run::scene;
use crate::takeover::occupied;

/// The leader stops answering just when another node has to record that its agent enforces leases. Returns
/// whether all VMs of that node kept running for this time.
///
/// # Errors
/// What went wrong.
pub fn during_a_record(seed: u64, time: Duration) -> Result<bool, String> {
    scene(seed, 3, async |world| {
        let node = occupied(world, false).await?;
        let own = world.running.get(node).ok_or("the node does not run")?.consensus;
        let leader = own.leader_id().ok_or("there is no leader")?;
        let mut revisions = own.replica().revisions();
        let forget = Command::Node { node, change: NodeChange::Leased(false) };
        let applied =
            revisions.wait_for(|_| own.replica().state().node(node).is_some_and(|n| !n.offer.leased));
        let (proposed, _) = tokio::join!(world.propose(forget), async { applied.await.is_ok() });
        proposed?;
        world.kill(leader, true, Duration::from_secs(3600));
        keep_running(world, node, time).await
    })
}
