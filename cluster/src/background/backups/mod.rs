//! Does the work that the records of backups and targets ask for.
//!
//! * `work`: what this node has to do; pure
//! * `save`, `end`: save parts and manifests
//! * `check`, `delete`, `tend`: the leader checks and deletes backups, and looks after targets

mod check;
mod delete;
mod end;
mod save;
mod tend;
mod work;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::backup::BytesDone;
use blixard_backup_api::{Error, ErrorKind, Progress};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::work::{Task, Work};
use super::tasks::{Pace, Running, keep_running};
use super::{LOOK_AGAIN, LOOK_PAUSE};
use crate::operations::{Api, Shared};
use crate::state::Command;
use crate::state::backup::BackupChange;

/// Shortest and longest time between two reports of progress. Each is an entry in the log.
const REPORT_PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Longest wait for a locked repository. A prune of a large one takes hours.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// Time until a proposal without a result is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Has a task for each piece of work, until `stop`. A task that is no longer wanted is aborted, which ends
/// its process.
pub async fn run(api: Shared, stop: CancellationToken) {
    let consensus = &api.consensus;
    let wanted = |running: &Running<Task>| {
        let (node, leads, now_ms) = (consensus.node(), consensus.leads(), consensus.clock().now_ms());
        let all = work::wanted(&consensus.replica().state(), node, leads, now_ms);
        work::choose(all, |task| running.contains_key(task)).into_iter().map(|task| (task, ())).collect()
    };
    let start = |task: &Task, ()| carry_out(Arc::clone(&api), task.clone());
    keep_running(consensus, Pace { pause: LOOK_PAUSE, again: Some(LOOK_AGAIN) }, wanted, start, &stop).await;
}

async fn carry_out(api: Shared, task: Task) {
    // A node that has just started may not know yet that the work is done.
    if api.catch_up().await.is_err() {
        return sleep(RETRY_PAUSE).await;
    }
    match task.work {
        Work::Save(id) => save::parts(&api, id).await,
        Work::Gather(id) => report(&api, BackupChange::Gather.of(id)).await,
        Work::GiveUp(id) => end::give_up(&api, id).await,
        Work::End(id) => end::end(&api, id).await,
        Work::Check(id) => check::check(&api, id).await,
        Work::Delete => delete::delete(&api, &task.target, &task.project).await,
        Work::Tend => tend::tend(&api, &task.target).await,
    }
}

/// Proposes a result until the state has applied or refused it, because the work would otherwise be repeated.
async fn report(api: &Api, command: Command) {
    while let Err(failure) = api.propose_raw(None, command.clone()).await {
        tracing::debug!("cannot propose {}: {}", command.kind(), failure.body.message);
        sleep(RETRY_PAUSE).await;
    }
}

/// Proposes the progress of `work` while it runs, less often the longer it takes.
pub(crate) async fn reporting<T>(
    progress: &Progress,
    report: impl Fn(BytesDone) -> Command,
    api: &Api,
    work: impl Future<Output = T>,
) -> T {
    let (begun, mut work) = (Instant::now(), pin!(work));
    let mut reported = (0, 0);
    loop {
        let next = async {
            sleep((begun.elapsed() / 30).clamp(REPORT_PAUSES.0, REPORT_PAUSES.1)).await;
            let (done, total) = progress.get();
            if (done, total) != reported {
                api.propose_raw(None, report(BytesDone { done, total })).await.ok();
            }
            (done, total)
        };
        tokio::select! {
            biased;
            result = &mut work => return result,
            now = next => reported = now,
        }
    }
}

/// Repeats a call while another one has locked the repository.
pub(crate) async fn patiently<T, F: Future<Output = Result<T, Error>>>(
    mut call: impl FnMut() -> F,
) -> Result<T, Error> {
    let begun = Instant::now();
    loop {
        match call().await {
            Err(error) if error.kind == ErrorKind::Locked && begun.elapsed() < LOCK_WAIT_MAX => {}
            other => return other,
        }
        sleep((begun.elapsed() / 4).clamp(RETRY_PAUSE, Duration::from_secs(60))).await;
    }
}
