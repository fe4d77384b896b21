//! Limits the number of events that this node keeps.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::raft::replica::Replica;
use crate::tuning::{Live, count};

/// Applies the setting `retention.events` now, and returns a task that applies it after each reload.
pub fn retain(
    replica: Arc<Replica>,
    tuning: &Live,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let (mut changes, tuning) = (tuning.changes(), tuning.clone());
    let apply = move || replica.events().keep(count(tuning.get().retention.events));
    apply();
    async move {
        while stop.run_until_cancelled(changes.changed()).await == Some(Ok(())) {
            apply();
        }
    }
}
