//! The leader carries out the removals of lost nodes. `State::removal_step` decides each step.

use std::sync::Arc;
use std::time::Duration;

use blixard_api::backup_restore::{OnExisting, RestoreBackup};
use blixard_api::endpoint;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::tasks::{Pace, keep_running};
use super::{LOOK_AGAIN, LOOK_PAUSE, propose};
use crate::operations::authz::Sender;
use crate::operations::{Conditions, Failure, Input, Shared};
use crate::state::LEASE_MS;
use crate::state::loss::{PlannedRestore, RemovalChange, RemovalRecord, Step};

/// For how long the beginning of a restore is repeated after errors that may pass.
const RETRY_TIME: Duration = Duration::from_secs(30);

/// Has one task for each removal while this node leads, until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let wanted = |_: &_| {
        let (leads, state) = (api.consensus.leads(), api.consensus.replica().state());
        state.active_removals().filter(|_| leads).map(|record| (record.revision, ())).collect()
    };
    let start = |revision: &u64, ()| carry_out(Arc::clone(&api), *revision);
    keep_running(&api.consensus, Pace { pause: LOOK_PAUSE, again: Some(LOOK_AGAIN) }, wanted, start, &stop)
        .await;
}

async fn carry_out(api: Shared, revision: u64) {
    let begun = Instant::now();
    loop {
        if api.catch_up().await.is_err() {
            return sleep(LOOK_AGAIN).await;
        }
        let (record, step, lease_ms) = {
            let state = api.consensus.replica().state();
            let Some(record) = state.active_removals().find(|it| it.revision == revision) else { return };
            (
                Arc::clone(record),
                state.removal_step(record),
                state.cluster().map_or(LEASE_MS, |it| it.lease_ms),
            )
        };
        let commands = match step {
            Step::Propose(commands) => commands,
            // The node was suspected before the removal began, so no lease is younger than this task. The
            // second lease is for voters that were late to apply the suspicion.
            Step::AwaitLease if begun.elapsed() > Duration::from_millis(lease_ms) * 2 => {
                vec![record.command(RemovalChange::Vouch)]
            }
            Step::Restore(plan) => match Box::pin(restore(&api, &record, &plan)).await {
                Ok(()) => continue,
                Err(failure) => {
                    vec![record.command(RemovalChange::Restored(plan.id, Some(failure.reason())))]
                }
            },
            Step::AwaitLease | Step::Wait(_) => Vec::new(),
        };
        let pause = if commands.is_empty() { LOOK_AGAIN } else { LOOK_PAUSE };
        propose(&api.consensus, commands).await;
        sleep(pause).await;
    }
}

/// Begins a restore in the name of the removal's author. Its id makes this safe to repeat.
async fn restore(api: &Shared, record: &RemovalRecord, plan: &PlannedRestore) -> Result<(), Failure> {
    let request = RestoreBackup {
        existing: OnExisting::ReplaceLost,
        only: plan.only.clone(),
        no_start: !plan.starts,
        unshare: true,
        ..RestoreBackup::new(plan.id, plan.backup.to_string())
    };
    let (begun, project) = (Instant::now(), plan.project.borrowed());
    loop {
        let (sender, body) = (Sender::of(api, &record.author)?, Input::of(&request)?);
        match api
            .call(sender, endpoint::CreateBackupRestore, [project], (), body, Conditions::default())
            .await
        {
            Err(failure) if failure.body.retryable && begun.elapsed() < RETRY_TIME => sleep(LOOK_AGAIN).await,
            result => return result.map(drop),
        }
    }
}
