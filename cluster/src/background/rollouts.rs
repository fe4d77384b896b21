//! The leader advances each rollout that has not ended. `cluster/workflow/README.md` describes the steps.

use std::sync::Arc;
use std::time::Duration;

use blixard_api::Client;
use blixard_api::retry::Pauses;
use blixard_api::rollout::progress::Advance;
use blixard_api::rollout::{CLIENT_WAIT_MS, RolloutError};
use blixard_workflow::run::Runner;
use http::StatusCode;
use tokio_util::sync::CancellationToken;

use super::LOOK_AGAIN;
use super::tasks::{Pace, keep_running};
use crate::operations::authz::Sender;
use crate::operations::fence::Fence;
use crate::operations::{Api, Failure, Shared};
use crate::state::State;
use crate::state::application::rollout::{Author, RolloutChange, RolloutRecord};

/// Least time between two searches for new rollouts. A client waits for this.
const SEARCH_PAUSE: Duration = Duration::from_millis(20);
/// For how long a step is repeated after retryable errors, such as a rate limit.
const RETRY_TIME: Duration = Duration::from_secs(30);

/// Creates a client whose requests have this author, and the fence of this rollout.
pub type Clients = Arc<dyn Fn(&Author, &RolloutRecord) -> Client + Send + Sync>;

/// Has one task for each rollout while this node leads, until `stop`.
pub async fn run(api: Shared, clients: Clients, stop: CancellationToken) {
    let wanted = |_: &_| {
        if !api.consensus.leads() {
            return Vec::new();
        }
        let state = api.consensus.replica().state();
        let is_paused = |id| state.is_recovering() && state.is_before_recovery(id);
        let active = state.rollouts().filter(|record| record.ended_at_ms.is_none() && !is_paused(record.id));
        // A failure may come from outside, while the task waits for a VM.
        active.map(|record| ((record.id, record.progress.error.is_some()), Arc::clone(record))).collect()
    };
    let start = |_: &_, record| lead(Arc::clone(&api), Arc::clone(&clients), record);
    keep_running(&api.consensus, Pace { pause: SEARCH_PAUSE, again: Some(LOOK_AGAIN) }, wanted, start, &stop)
        .await;
}

/// Advances a rollout until it ends or an advance is not stored. [`run`] then starts it again if necessary.
async fn lead(api: Shared, clients: Clients, mut record: Arc<RolloutRecord>) {
    // The first advance is empty. It shuts out an earlier leader, and proves that this node's state is new.
    let mut advance = Advance::default();
    loop {
        let (is_failure, has_ended) = (advance.error.is_some(), advance.has_ended);
        let fence = match change(&api, &record, RolloutChange::Advance(Box::new(advance))).await {
            Ok(_) if has_ended => return,
            Ok(revision) => revision,
            Err(failure) if failure.status == StatusCode::INSUFFICIENT_STORAGE && !is_failure => {
                advance = failed(failure);
                continue;
            }
            Err(failure) => {
                tracing::debug!("cannot advance the rollout of {}: {}", record.name(), failure.body.message);
                return tokio::time::sleep(LOOK_AGAIN).await;
            }
        };
        let stored = api.consensus.replica().state().rollout(&record.project, record.name()).cloned();
        let Some(stored) = stored.filter(|stored| stored.fence == fence) else { return };
        record = stored;
        advance = match await_client(&api, &record).await {
            Ok(()) => next(&api, &clients, &record).await,
            Err(failure) if failure.status == StatusCode::REQUEST_TIMEOUT => {
                let text = "new VMs need files from the client, which has not answered for a minute";
                failed(Failure::timeout(text).suggest("repeat the command to continue"))
            }
            Err(_) => return,
        };
    }
}

async fn next(api: &Api, clients: &Clients, record: &RolloutRecord) -> Advance {
    let mut pauses = Pauses::default();
    loop {
        let mut author = record.author.clone();
        if record.progress.error.is_some() && Sender::accepted(api, &author, &record.project).is_err() {
            // The node takes the change back itself. The audit log still has the id of the first request.
            (author.token, author.address) = (None, None);
        }
        let client = clients(&author, record);
        let advance = Runner::new(&client, &record.project, &record.order).advance(&record.progress).await;
        match pauses.within(RETRY_TIME, None).filter(|_| advance.is_worth_repeating()) {
            Some(pause) => tokio::time::sleep(pause).await,
            None => return advance,
        }
    }
}

/// Waits until the client has done its part of the current steps. Each acknowledgement extends the time.
async fn await_client(api: &Api, record: &RolloutRecord) -> Result<(), Failure> {
    let awaited = |state: &State| {
        let now = state.rollout(&record.project, record.name())?;
        (now.fence == record.fence && now.awaits_client()).then_some(now.version)
    };
    loop {
        let Some(version) = awaited(&api.consensus.replica().state()) else { return Ok(()) };
        let is_silent = |state: &State| (awaited(state) == Some(version)).then(String::new);
        api.wait_until(Duration::from_millis(CLIENT_WAIT_MS), is_silent).await?;
    }
}

fn failed(failure: Failure) -> Advance {
    let error = RolloutError { status: failure.status.as_u16(), body: *failure.body };
    Advance { error: Some(error), ..Advance::default() }
}

/// Changes a rollout unless it has advanced or was replaced. Returns the revision.
pub(super) async fn change(api: &Api, record: &RolloutRecord, change: RolloutChange) -> Result<u64, Failure> {
    Ok(api.propose(None, Fence::of(record).around(change.of(&record.project, record.name()))).await?.0)
}
