//! Proposes the lines of the audit log that requests have left in `operations/audit/notes.rs`.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::operations::{Api, Shared};

/// How long requests are collected.
const GATHER: Duration = Duration::from_millis(100);
/// Least time between two rounds with refusals.
const REFUSALS_PAUSE: Duration = Duration::from_secs(5);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// Longest wait for the last rounds when the node stops.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// Proposes the notes of this node until it stops, and once more at `no_requests`, when its listeners have
/// ended.
pub async fn run(api: Shared, no_requests: CancellationToken) {
    let notes = &api.guard.notes;
    let mut refusals_due = Instant::now();
    let rounds = async {
        loop {
            notes.wait().await;
            tokio::time::sleep(GATHER).await;
            let with_refusals = Instant::now() >= refusals_due && notes.has_refusals();
            if with_refusals {
                refusals_due = Instant::now() + REFUSALS_PAUSE;
            }
            if !notes.round(&api, with_refusals).await {
                tokio::time::sleep(PAUSE).await;
            }
        }
    };
    api.stop.run_until_cancelled(rounds).await;
    // The first attempt does not wait for requests, because the node may lose its leader meanwhile.
    propose_rest(&api).await;
    no_requests.cancelled().await;
    propose_rest(&api).await;
    if notes.has_lines() {
        tracing::warn!("requests may be missing in the audit log: the node stops before they are confirmed");
    }
}

async fn propose_rest(api: &Api) {
    let notes = &api.guard.notes;
    // One round takes only a part of many notes.
    let rounds = async { while !notes.is_empty() && notes.round(api, true).await {} };
    tokio::time::timeout(LEAVE_MAX, rounds).await.ok();
}
