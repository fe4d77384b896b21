//! Requests about the state of a cluster that was recovered.

use blixard_api::cluster::TokenView;
use blixard_api::endpoint;
use blixard_api::restore::{FinishRestore, RestoreStatus};
use blixard_api::server::Finding;
use blixard_doctor::{WARNING, finding};
use http::StatusCode;

use super::options::Freshness;
use super::tokens::{api_token_view, join_token_view};
use super::{Call, Failure, Input, Operation, Replied, conditions};
use crate::state::recovery::{RecoveryCommand, RecoveryRefusal};
use crate::state::{Command, Resource, State};

const NEXT_STEPS: &str = "blixard cluster restore status lists the next steps";

impl Operation for endpoint::GetRestore {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<RestoreStatus> {
        cx.api.at_least(freshness).await?;
        let state = cx.api.consensus.replica().state();
        let status = status(&state, cx.api.consensus.clock().now_ms());
        Ok(conditions::read_answer(&state, &Resource::Cluster, status))
    }
}

impl Operation for endpoint::FinishRestore {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<FinishRestore>) -> Replied<RestoreStatus> {
        let mut options: FinishRestore = body.value()?;
        // The command leaves this field out, so that a recovery can also end during an upgrade.
        if !std::mem::take(&mut options.keep_services) {
            cx.api.catch_up().await?;
            cx.api.consensus.replica().state().check_services_decided()?;
        }
        if !options.accept_vms {
            cx.api.catch_up().await?;
            cx.api.consensus.replica().state().check_waiting_start()?;
        }
        let command = Command::Recovery(Box::new(RecoveryCommand::Finish(options)));
        let (key, command) = (cx.key(body.bytes())?, cx.guarded(Resource::Cluster, command)?);
        let (revision, _) = cx.api.propose(key, command).await?;
        let state = cx.api.consensus.replica().state();
        let status = status(&state, cx.api.consensus.clock().now_ms());
        Ok(conditions::change_answer(&state, &Resource::Cluster, StatusCode::OK, revision, status))
    }
}

fn status(state: &State, now_ms: u64) -> RestoreStatus {
    let is_listed = |token: &TokenView| {
        let is_older = state.is_recovering() && token.created_at_ms < state.incarnation();
        (is_older || token.suspended) && token.expires_at_ms.is_none_or(|end| end > now_ms)
    };
    RestoreStatus {
        restored_at_ms: state.recovered_at_ms(),
        unfinished: state.awaits_operator(),
        paused: state.is_recovering(),
        unheard_hosts: state.unheard_hosts(),
        differences: state.recovery_differences(),
        tokens: state.api_tokens().map(|token| api_token_view(token)).filter(is_listed).collect(),
        join_tokens: state.join_tokens().map(|token| join_token_view(token)).filter(is_listed).collect(),
    }
}

/// The warning of `doctor` about an unfinished recovery.
pub(super) fn reminder(state: &State) -> Option<Finding> {
    let found = if state.is_recovering() {
        "not finished, so schedules and failover are paused"
    } else {
        "a host that has answered late differs, so nothing is deleted automatically"
    };
    state.awaits_operator().then(|| finding("restore", WARNING, found, Some(NEXT_STEPS)))
}

impl From<RecoveryRefusal> for Failure {
    fn from(refusal: RecoveryRefusal) -> Self {
        Self::conflict(refusal.to_string()).suggest(NEXT_STEPS)
    }
}
