//! Carries out restores. Each node downloads the disks that it gets, and the leader takes the other steps.

mod download;
mod spool;

use std::sync::Arc;
use std::time::Duration;

use blixard_api::backup_restore::RestorePhase;
use blixard_api::{ProjectName, VmId};
use blixard_backup_api::Progress;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::download::Turns;
use super::LOOK_AGAIN;
use super::backups::reporting;
use super::tasks::{Pace, keep_running};
use crate::operations::backup_restores::steps;
use crate::operations::{Failure, Shared};
use crate::state::backup_restore::{BackupRestoreRecord, BackupRestoreRefusal, RestoreChange};
use crate::state::{NodeId, NodeStatus, State};

/// Least time between two searches for work. A client waits for this after each phase.
const SEARCH_PAUSE: Duration = Duration::from_millis(20);
/// For how long a step is repeated after errors that may pass, and the pause between two attempts.
const RETRY_TIME: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// What a node does for a restore.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Prepare,
    Download,
    Swap,
    Finish,
    /// End it for this reason.
    GiveUp(String),
}

/// Has one task for each piece of work of this node, until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let turns = Arc::new(Turns::default());
    let wanted = |_: &_| {
        let (leads, state) = (api.consensus.leads(), api.consensus.replica().state());
        let keys = state.active_backup_restores().filter_map(|record| {
            let work = work_for(&state, record, api.consensus.node(), leads)?;
            Some((record.project.clone(), record.request.id, work))
        });
        keys.map(|key| (key, ())).collect()
    };
    let start =
        |key: &(ProjectName, VmId, Work), ()| carry_out(Arc::clone(&api), Arc::clone(&turns), key.clone());
    keep_running(&api.consensus, Pace { pause: SEARCH_PAUSE, again: Some(LOOK_AGAIN) }, wanted, start, &stop)
        .await;
}

fn work_for(state: &State, record: &BackupRestoreRecord, here: NodeId, leads: bool) -> Option<Work> {
    if state.is_before_recovery(record.revision) {
        let reason = "the cluster was restored to a time at which this restore ran (check the VMs and \
                      volumes whose names begin with restore- before you remove them)";
        return leads.then(|| Work::GiveUp(reason.to_owned()));
    }
    match record.phase {
        RestorePhase::Preparing => return leads.then_some(Work::Prepare),
        RestorePhase::Downloading => {}
        _ => return leads.then_some(Work::Finish),
    }
    let (mut is_complete, mut has_own) = (true, false);
    for item in record.items.iter() {
        let Some(is_filled) = state.is_filled(&record.project, item) else {
            return leads
                .then(|| Work::GiveUp(BackupRestoreRefusal::Disturbed(item.staged_name()).to_string()));
        };
        let lost = match state.node(item.node) {
            Some(node) if node.offer.status == NodeStatus::Down => {
                Some(format!("node {} is down", node.name))
            }
            Some(_) => None,
            None => Some("one of its nodes was removed".to_owned()),
        };
        if let Some(reason) = lost.filter(|_| leads && !is_filled) {
            return Some(Work::GiveUp(format!("{reason} (restore the backup again)")));
        }
        is_complete &= is_filled;
        has_own |= !is_filled && item.node == here;
    }
    if is_complete { leads.then_some(Work::Swap) } else { has_own.then_some(Work::Download) }
}

/// Since when the attempts of a task have failed in a row.
#[derive(Default)]
struct Failures(Option<Instant>);

impl Failures {
    /// Whether the attempt that has `begun` then is worth repeating.
    fn may_pass(&mut self, failure: &Failure, begun: Instant) -> bool {
        // A locked repository and a rate limit pass by themselves, and a long attempt has made progress.
        if failure.retry_after_s.is_some() || begun.elapsed() > RETRY_TIME {
            self.0 = None;
        }
        failure.body.retryable && self.0.get_or_insert_with(Instant::now).elapsed() < RETRY_TIME
    }
}

async fn carry_out(api: Shared, turns: Arc<Turns>, (project, id, work): (ProjectName, VmId, Work)) {
    let mut failures = Failures::default();
    loop {
        // A node that has just started may not know yet that the work is done.
        if api.catch_up().await.is_err() {
            return sleep(RETRY_PAUSE).await;
        }
        let record = {
            let (leads, state) = (api.consensus.leads(), api.consensus.replica().state());
            let record = state.backup_restore(&project, id).filter(|record| record.is_active());
            record
                .filter(|it| work_for(&state, it, api.consensus.node(), leads).as_ref() == Some(&work))
                .cloned()
        };
        let Some(record) = record else { return };
        let begun = Instant::now();
        let Err(failure) = Box::pin(attempt(&api, &turns, &record, &work)).await else { return };
        if !failures.may_pass(&failure, begun) {
            let reason = failure.clone().reason();
            tracing::warn!(project = project.as_str(), restore = %id, reason, "a restore has failed");
            api.propose(None, ending(&record, reason).of(&record)).await.ok();
        }
        sleep(failure.retry_after_s.map_or(RETRY_PAUSE, |seconds| RETRY_PAUSE * seconds)).await;
    }
}

fn ending(record: &BackupRestoreRecord, reason: String) -> RestoreChange {
    match record.phase {
        RestorePhase::Finishing => RestoreChange::Finish(vec![reason]),
        phase => RestoreChange::Fail(phase, reason),
    }
}

async fn attempt(
    api: &Shared,
    turns: &Turns,
    record: &Arc<BackupRestoreRecord>,
    work: &Work,
) -> Result<(), Failure> {
    let progress = Progress::default();
    let report = |bytes| RestoreChange::Progress(api.consensus.node(), bytes).of(record);
    let change = match work {
        Work::Prepare => {
            return reporting(&progress, report, api, steps::prepare(api, record, &progress)).await;
        }
        Work::Download => {
            return reporting(&progress, report, api, download::all(api, turns, record, &progress)).await;
        }
        Work::Swap => return steps::swap(api, record).await,
        Work::Finish => RestoreChange::Finish(steps::finish(api, record).await?),
        Work::GiveUp(reason) => ending(record, reason.clone()),
    };
    api.propose(None, change.of(record)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_failures_in_a_row_end_a_restore() {
        let (mut failures, passing) = (Failures::default(), Failure::unavailable("no leader"));
        assert!(!failures.may_pass(&Failure::conflict("damaged"), Instant::now()));
        for _ in 0..2 {
            let begun = Instant::now();
            sleep(RETRY_TIME * 100).await;
            assert!(failures.may_pass(&passing, begun));
        }
        sleep(RETRY_TIME).await;
        assert!(!failures.may_pass(&passing, Instant::now()));
    }

    #[tokio::test]
    async fn a_project_downloads_one_disk_at_a_time() {
        use futures::FutureExt;
        let turns = Turns::default();
        let held = turns.take("a".into()).await;
        assert!(
            turns.take("a".into()).now_or_never().is_none()
                && turns.take("b".into()).now_or_never().is_some()
        );
        drop(held);
        assert!(turns.take("a".into()).now_or_never().is_some());
    }
}
