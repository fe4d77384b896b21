//! Tells the cluster while the disk of this node or of its agent is full. [`State::check_disks`] says what
//! waits then.
//!
//! [`State::check_disks`]: crate::state::State::check_disks

use std::time::Duration;

use blixard_agent_api::reserve;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::operations::{Api, Shared};
use crate::state::{Command, DiskRoom, NodeChange};

/// Time between two checks.
const LOOK: Duration = Duration::from_secs(1);
/// How long a disk must be full. A copy that does not fit fills it for a moment, and is removed.
const STEADY: Duration = Duration::from_millis(2500);

/// Reports each change, until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let (consensus, mut hosts) = (&api.consensus, api.local.changes());
    let (node, mut full_since) = (consensus.node(), None::<Instant>);
    let work = async {
        loop {
            hosts.mark_unchanged();
            let recorded = consensus.replica().state().node(node).map(|it| it.offer.disk).unwrap_or_default();
            let room = measure(&api, recorded);
            full_since = (!room.is_free()).then(|| full_since.unwrap_or_else(Instant::now));
            let is_steady = full_since.is_some_and(|since| since.elapsed() >= STEADY);
            if room != recorded && (is_steady || !recorded.is_free()) {
                let report = Command::Node { node, change: NodeChange::Disk(room) };
                super::propose(consensus, vec![report]).await;
            }
            tokio::select! {
                biased;
                // The report of a removal is the first sign of room.
                Ok(()) = hosts.changed(), if !room.is_free() => {}
                () = consensus.clock().beat(LOOK) => {}
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

fn measure(api: &Api, recorded: DiskRoom) -> DiskRoom {
    if reserve::is_disk_full(&api.folder) {
        // The only node has no other host for whose sake it would spend its reserve.
        let is_alone = !api.consensus.replica().state().has_leases();
        return if is_alone || reserve::is_low(&api.folder) {
            DiskRoom::OnlyForRemovals
        } else {
            DiskRoom::Full
        };
    }
    let is_full = api.local.host().seen.map_or(!recorded.is_free(), |seen| seen.report.has_full_disk);
    if is_full { DiskRoom::Full } else { DiskRoom::Free }
}
