//! Removes old lines of the audit log, and fetches those that this node lacks from other nodes.

use std::io;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::audit::Gap;
use crate::operations::audit::with_log;
use crate::operations::{Api, Shared};
use crate::state::{NodeId, NodeStatus};
use crate::tuning::Retention;

/// Time between two rounds.
const LOOK: Duration = Duration::from_secs(2);
/// Longest pause before other nodes are asked again for lines that none of them had.
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// Most nodes that are asked. The oldest members have the most lines.
const ASKED_MAX: usize = 7;

/// Runs until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let rounds = async {
        let (mut left, mut pause, mut due) = (Vec::new(), LOOK, Instant::now());
        loop {
            let (retention, now_ms) = (api.controls.tuning.get().retention, api.consensus.clock().now_ms());
            let head = api.consensus.replica().state().audit_head();
            let gaps = with_log(&api, move |log| {
                log.trim(retention, now_ms)?;
                log.gaps(&head, retention)
            });
            match gaps.await {
                Ok(gaps) if gaps != left || Instant::now() >= due => {
                    pause = if gaps == left { (pause * 2).min(PAUSE_MAX) } else { LOOK };
                    match fill(&api, &gaps, retention).await {
                        Ok(true) => continue,
                        Ok(false) => {}
                        Err(error) => tracing::warn!(%error, "cannot store lines of the audit log"),
                    }
                    (left, due) = (gaps, Instant::now() + pause);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot maintain the audit log"),
            }
            tokio::time::sleep(LOOK).await;
        }
    };
    stop.run_until_cancelled(rounds).await;
}

/// Fetches a part of one of the gaps. Returns whether a node had one.
async fn fill(api: &Api, gaps: &[Gap], retention: Retention) -> io::Result<bool> {
    let others: Vec<NodeId> = {
        let state = api.consensus.replica().state();
        let up = state.nodes().filter(|node| node.offer.status == NodeStatus::Up);
        up.map(|node| node.id).filter(|id| *id != api.consensus.node()).take(ASKED_MAX).collect()
    };
    for gap in gaps {
        let path = format!("/v1/audit/part?first={}&last={}", gap.first, gap.last.seq);
        for node in &others {
            let Some(lines) = api.ask_others::<Vec<String>>(Some(*node), &path).await.0.pop() else {
                continue;
            };
            let (gap, now_ms) = (gap.clone(), api.consensus.clock().now_ms());
            if with_log(api, move |log| log.fill(&gap, lines, retention, now_ms)).await? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
