//! Has the log cut when it has become too large.

use openraft::Raft;
use openraft::type_config::async_runtime::watch::WatchReceiver;

use super::log_size::Sizes;
use super::state_store::StateStore;
use super::types::Types;
use crate::watch;

/// Takes a snapshot whenever the entries that were applied since the last one have more than `most` bytes.
/// Keeps at most as many bytes of older entries. Ends with this member.
pub(super) async fn limit(
    raft: Raft<Types, StateStore>,
    sizes: Sizes,
    most: u64,
    mut revisions: watch::Receiver<u64>,
) {
    // A snapshot takes a moment: do not ask for the same one again.
    let mut tried = 0;
    loop {
        let applied = revisions.borrow_and_update().saturating_add(1);
        let snapshot = raft.metrics().borrow_watched().snapshot.map_or(0, |id| id.index.saturating_add(1));
        if sizes.of(snapshot.max(tried)..applied) > most {
            tried = applied;
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
        if let Some(upto) = sizes.excess(snapshot, most)
            && raft.trigger().purge_log(upto).await.is_err()
        {
            return;
        }
        if revisions.changed().await.is_err() {
            return;
        }
    }
}
