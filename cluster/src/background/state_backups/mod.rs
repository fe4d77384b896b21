//! Every node backs up the state in its folder. The leader also stores it in the default target, and restores
//! another cluster into this one (`import`).

mod import;

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::operations::{Api, Shared};
use crate::raft::archive::Bases;
use crate::state::State;

/// Longest time from a change until it is in the local backups. One flush covers all changes in this time.
const SAVE_AFTER: Duration = Duration::from_secs(5);
/// So many entries are saved at once without that wait, because the log is cut after a few thousand.
const SAVE_ENTRIES: u64 = 1_000;
const COUNT_PAUSE: Duration = Duration::from_millis(100);
/// Least time between two copies of the state, and the pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// Time after which an idle node removes expired backups.
const TIDY_PAUSE: Duration = Duration::from_secs(3600);
/// Time between two looks for a due upload.
const LOOK_PAUSE: Duration = Duration::from_secs(2);
/// Time between two uploads while the state changes, in milliseconds.
const UPLOAD_MS: u64 = 5 * 60_000;
/// The same after a backup of data.
const SOON_MS: u64 = 10_000;
/// The same without a change. It shows whether the target still works.
const REFRESH_MS: u64 = 86_400_000;

/// Runs until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let uploads = stop.run_until_cancelled(upload(&api));
    let imports = stop.run_until_cancelled(import::run(&api));
    tokio::join!(save(&api, &stop), uploads, imports);
}

/// Keeps the local backups current. A write is never abandoned, because the node may use the folder again.
async fn save(api: &Api, stop: &CancellationToken) {
    let (consensus, mut revisions) = (&api.consensus, api.consensus.replica().revisions());
    // A new member has nothing to save until it has received the state.
    let has_state = revisions.wait_for(|_| consensus.replica().state().cluster().is_some());
    if stop.run_until_cancelled(async { has_state.await.is_ok() }).await != Some(true) {
        return;
    }
    let (mut next_base, mut known_problem) = (Instant::now(), None);
    consensus.note_unsaved();
    loop {
        let (saved, is_last) = (*revisions.borrow_and_update(), stop.is_cancelled());
        let bases = if is_last || Instant::now() < next_base { Bases::Never } else { Bases::IfDue };
        let result = consensus.back_up_locally(&api.folder, bases, stop).await;
        if is_last {
            return;
        }
        // A member without a leader has not tried a copy.
        if result
            .as_ref()
            .map_or(bases == Bases::IfDue && consensus.leader_id().is_some(), |(_, is_new)| *is_new)
        {
            next_base = Instant::now() + RETRY_PAUSE;
        }
        let problem = result.err().map(|error| format!("{error:#}"));
        if let Some(problem) =
            problem.as_ref().filter(|it| Some(*it) != known_problem.as_ref() && !stop.is_cancelled())
        {
            tracing::warn!("cannot back up the cluster's state on this node: {problem}");
        }
        known_problem = problem;
        let pause = async {
            if known_problem.is_some() {
                return sleep(SAVE_AFTER).await;
            }
            if timeout(TIDY_PAUSE, revisions.changed()).await.is_ok() {
                consensus.note_unsaved();
                let due = Instant::now() + SAVE_AFTER;
                while Instant::now() < due && revisions.borrow().saturating_sub(saved) < SAVE_ENTRIES {
                    sleep(COUNT_PAUSE).await;
                }
            }
        };
        stop.run_until_cancelled(pause).await;
    }
}

async fn upload(api: &Api) {
    loop {
        api.consensus.clock().beat(LOOK_PAUSE).await;
        let is_due = || is_upload_due(&api.consensus.replica().state(), api.consensus.clock().now_ms());
        if api.consensus.leads() && is_due() && api.upload_state().await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }
}

fn is_upload_due(state: &State, now_ms: u64) -> bool {
    if state.backup_target(None).is_err() || state.import().is_some() {
        return false;
    }
    let (Some(record), Some(stored)) = (state.state_backup(), state.stored_state()) else { return true };
    let pause_ms = if record.data_revision > stored.revision {
        SOON_MS
    } else if state.is_stored() {
        REFRESH_MS
    } else {
        UPLOAD_MS
    };
    now_ms.abs_diff(stored.at_ms) >= pause_ms
}
