//! Keeps one task running for each piece of work that the state asks for.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use super::wake;
use crate::raft::Consensus;

/// When the work is looked up.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    /// Least time between two rounds.
    pub pause: Duration,
    /// Longest time between two rounds. `None`: only a change of the state causes one.
    pub again: Option<Duration>,
}

/// The tasks that have not ended, by their keys.
pub(super) type Running<K> = BTreeMap<K, AbortHandle>;

/// Runs until `stop`. In each round, `wanted` returns the keys of the work, each with the argument for
/// `start`. A task whose key is no longer wanted is aborted, and one that has ended is started again.
pub(super) async fn keep_running<K: Ord, A, F: Future<Output = ()> + Send + 'static>(
    consensus: &Consensus,
    pace: Pace,
    mut wanted: impl FnMut(&Running<K>) -> Vec<(K, A)>,
    mut start: impl FnMut(&K, A) -> F,
    stop: &CancellationToken,
) {
    let mut revisions = consensus.replica().revisions();
    let (mut tasks, mut running) = (JoinSet::new(), Running::new());
    loop {
        revisions.mark_unchanged();
        while tasks.try_join_next().is_some() {}
        running.retain(|_, task| !task.is_finished());
        let mut obsolete = std::mem::take(&mut running);
        for (key, argument) in wanted(&obsolete) {
            let task = obsolete.remove(&key).unwrap_or_else(|| tasks.spawn(start(&key, argument)));
            running.insert(key, task);
        }
        obsolete.values().for_each(AbortHandle::abort);
        stop.run_until_cancelled(tokio::time::sleep(pace.pause)).await;
        let timer = async {
            match pace.again {
                Some(time) => consensus.clock().beat(time).await,
                None => std::future::pending().await,
            }
        };
        if !wake(&mut revisions, timer, stop).await {
            return tasks.shutdown().await;
        }
    }
}
