//! Fetches content that this node keeps and does not have. `host/sync.rs` fetches what the agent reports as
//! missing. That is not enough for images that have lost their names while VMs on other nodes still use them:
//! no plan names them, so the agent removes them after a while.
//!
//! Removes this node's own copies of what the agent also has and its plan names.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::errors::chain;
use crate::host::local::Local;
use crate::images::blobs::BlobStore;
use crate::raft::Consensus;
use crate::transfer::Transfers;

/// Time between two checks. What the agent needs does not wait for them: see `host/sync.rs`.
const PAUSE: Duration = Duration::from_secs(5);
/// Longest pause after content could not be fetched.
const PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

/// Fetches missing content, and removes second copies, until `stop`.
pub async fn run(
    consensus: Consensus,
    transfers: Transfers,
    local: Arc<Local>,
    blobs: BlobStore,
    stop: CancellationToken,
) {
    let work = async {
        if consensus.replayed().await.is_err() {
            return;
        }
        let (mut pause, mut complete_at) = (PAUSE, None);
        loop {
            tokio::time::sleep(pause).await;
            // When this node has to keep more content, its plan gets a new generation.
            let own = consensus.node();
            let generation = consensus.replica().state().node(own).map(|node| node.plan_generation);
            if generation == complete_at {
                continue;
            }
            let (is_complete, is_single) = (
                fetch_all(&consensus, &transfers, &local, &blobs).await,
                leave_all(&consensus, &blobs).await,
            );
            if is_complete && is_single {
                (pause, complete_at) = (PAUSE, generation);
            } else {
                pause = (pause * 2).min(PAUSE_MAX);
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Removes this node's own copies of what its agent has. Returns false if some stay, for example because the
/// agent is still copying them.
async fn leave_all(consensus: &Consensus, blobs: &BlobStore) -> bool {
    let planned = consensus.replica().state().planned_on(consensus.node());
    let blobs = blobs.clone();
    let left = tokio::task::spawn_blocking(move || {
        let own = planned.into_iter().map(|blob| blob.digest).filter(|digest| blobs.has_own(*digest));
        own.fold(true, |all, digest| {
            let left = blobs.leave_to_other(digest).unwrap_or_else(|error| {
                tracing::warn!(%digest, "cannot leave content to the agent: {}", chain(&error));
                false
            });
            all && left
        })
    });
    left.await.unwrap_or(false)
}

/// Fetches what is missing, one after the other: VMs that wait for an image need the network more. Returns
/// false if something could not be fetched.
async fn fetch_all(consensus: &Consensus, transfers: &Transfers, local: &Local, blobs: &BlobStore) -> bool {
    let (kept, planned) = {
        let state = consensus.replica().state();
        (state.kept_on(consensus.node()), state.planned_on(consensus.node()))
    };
    let mut has_all = true;
    for blob in kept {
        let is_asked_for = || local.host().seen.is_some_and(|seen| seen.report.missing.contains(&blob));
        let is_here =
            if planned.contains(&blob) { blobs.has(blob.digest) } else { blobs.has_own(blob.digest) };
        if is_here || is_asked_for() {
            continue;
        }
        match transfers.fetch_content(blob, blobs).await {
            Ok(()) => blobs.note_named([blob.digest]),
            Err(error) => {
                tracing::warn!(digest = %blob.digest, "cannot fetch content that this node keeps: {error}");
                has_all = false;
            }
        }
    }
    has_all
}
