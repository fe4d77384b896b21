//! Follows the cluster's keys with the encryption of this node's files.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::errors::chain;
use crate::operations::Shared;

/// Least time between two rounds.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// Longest time between two rounds. Files of keys arrive and disappear without a change of the state.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Longest wait for the last round.
const LAST_MAX: Duration = Duration::from_secs(1);

/// Runs until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let mut revisions = api.consensus.replica().revisions();
    let work = async {
        let (mut pause, mut next_share) = (PAUSE_MIN, Instant::now());
        loop {
            revisions.mark_unchanged();
            if let Err(error) = api.protect_stored_values().await {
                tracing::warn!("cannot update the encryption of this node's files: {}", chain(&error));
                pause = (pause * 2).min(PAUSE_MAX);
                tokio::time::sleep(pause).await;
                continue;
            }
            if Instant::now() >= next_share && api.share_keys_of_first_node().await {
                next_share = Instant::now() + PAUSE_MAX;
            }
            tokio::time::sleep(PAUSE_MIN).await;
            pause = match tokio::time::timeout(pause, revisions.changed()).await {
                Ok(Ok(())) => PAUSE_MIN,
                Ok(Err(_)) => return,
                Err(_) => (pause * 2).min(PAUSE_MAX),
            };
        }
    };
    stop.run_until_cancelled(work).await;
    // A backup may follow. After a failure, the next start repeats this.
    drop(tokio::time::timeout(LAST_MAX, api.protect_stored_values()).await);
}
