//! Records how the VMs of jobs on this host have ended, with the last of their output. After that the VMs are
//! removed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::JobId;
use blixard_api::job::RunPhase;
use futures::StreamExt;
use http::StatusCode;
use tokio_util::sync::CancellationToken;

use crate::byte_stream::ByteStream;
use crate::operations::options::ReadLog;
use crate::operations::vms::logs;
use crate::operations::{Failure, Shared};
use crate::state::job::OUTPUT_MAX;
use crate::state::{Command, JobCommand, NodeId, State, VmRecord};

/// Longest time between two rounds.
const LOOK_AGAIN: Duration = Duration::from_millis(500);
/// Least time between two rounds.
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// Longest time to read the output of a VM.
const READ_TIME_MAX: Duration = Duration::from_secs(10);
/// VMs whose output is read at once.
const AT_ONCE: usize = 8;
/// How many of the last lines are read.
const LAST_LINES: u64 = 10_000;

/// An attempt whose VM has ended.
struct Ended {
    job: JobId,
    run: u64,
    attempt: u32,
    vm: Arc<VmRecord>,
}

fn ended_on(state: &State, node: NodeId) -> Vec<Ended> {
    let runs = state.jobs().flat_map(|job| job.active().map(move |run| (job.id, run)));
    let ended = runs.filter_map(|(job, run)| {
        let vm = state
            .vm(run.vm?)
            .filter(|vm| vm.node == node && !state.is_unheard(node) && state.attempt_has_ended(vm))?;
        let is_running = run.run.phase == RunPhase::Running;
        is_running.then_some(Ended {
            job,
            run: run.run.number,
            attempt: run.run.attempts,
            vm: Arc::clone(vm),
        })
    });
    ended.collect()
}

/// Records the results of this host's VMs until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let mut revisions = api.consensus.replica().revisions();
    let work = async {
        loop {
            revisions.mark_unchanged();
            let ended = ended_on(&api.consensus.replica().state(), api.consensus.node());
            let recorded = ended.into_iter().map(|ended| record(&api, ended));
            futures::stream::iter(recorded).buffer_unordered(AT_ONCE).for_each(async |()| ()).await;
            tokio::time::sleep(LOOK_PAUSE).await;
            tokio::select! {
                changed = revisions.changed() => if changed.is_err() { return },
                () = api.consensus.clock().beat(LOOK_AGAIN) => {}
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

async fn record(api: &Shared, Ended { job, run, attempt, vm: ended }: Ended) {
    let vm = ended.id;
    let options = ReadLog { tail: Some(LAST_LINES), ..ReadLog::default() };
    let output = match logs::here(Shared::clone(api), vm, options).await {
        Ok(log) => {
            let (bytes, is_cut) = last(log).await;
            Some(text(&api.mask_job_output(&ended, bytes).await, is_cut))
        }
        // It has none.
        Err(Failure { status: StatusCode::NOT_FOUND | StatusCode::CONFLICT, .. }) => None,
        // The agent may answer in the next round. If it does not, the leader ends the run without output.
        Err(failure) => {
            return tracing::debug!(%vm, "cannot read the output of a job: {}", failure.body.message);
        }
    };
    let command = Command::Job(JobCommand::End { id: job, run, attempt, output });
    if let Err(failure) = api.propose(None, command).await {
        tracing::debug!(%vm, "cannot record the end of a run: {}", failure.body.message);
    }
}

/// The last output of a log, as far as it arrives in time, and whether its beginning is cut off.
async fn last(mut parts: ByteStream) -> (Vec<u8>, bool) {
    let (mut kept, mut is_cut) = (VecDeque::new(), false);
    let reading = async {
        while let Some(Ok(part)) = parts.next().await {
            kept.extend(part);
            let excess = kept.len().saturating_sub(OUTPUT_MAX);
            is_cut |= excess > 0;
            kept.drain(..excess);
        }
    };
    // What has arrived until then is better than nothing.
    let _ = tokio::time::timeout(READ_TIME_MAX, reading).await;
    (Vec::from(kept), is_cut)
}

/// At most [`OUTPUT_MAX`] bytes of text. If its beginning is cut off, it begins with a whole line.
fn text(bytes: &[u8], is_cut: bool) -> String {
    let text = String::from_utf8_lossy(bytes);
    let excess = text.len().saturating_sub(OUTPUT_MAX);
    let begin = (excess..=text.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(0);
    let rest = text.get(begin..).unwrap_or_default();
    match rest.split_once('\n') {
        Some((_, lines)) if (is_cut || begin > 0) && !lines.is_empty() => lines.to_owned(),
        _ => rest.to_owned(),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[tokio::test]
    async fn only_the_last_whole_lines_of_output_are_kept() {
        let output = async |all: String| {
            let (bytes, is_cut) = last(ByteStream::Whole(all.into())).await;
            text(&bytes, is_cut)
        };
        assert_eq!(output("a\nb".into()).await, "a\nb");
        let kept = output("first line\n".repeat(10_000) + "end\n").await;
        assert!(kept.len() <= OUTPUT_MAX && kept.len() > OUTPUT_MAX - 20, "{}", kept.len());
        assert!(kept.starts_with("first line\n") && kept.ends_with("\nend\n"));
        assert_eq!(output("x".repeat(OUTPUT_MAX + 1)).await.len(), OUTPUT_MAX, "a long line is cut");
    }

    #[test]
    fn replacing_invalid_utf8_does_not_exceed_the_limit() {
        let kept = text(&vec![0xff; OUTPUT_MAX], false);
        assert!(kept.len() <= OUTPUT_MAX && kept.chars().all(|c| c == char::REPLACEMENT_CHARACTER));
    }
}
