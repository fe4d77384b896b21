//! What callers see of a rollout.

use blixard_api::ApiError;
use blixard_api::rollout::{RolloutError, RolloutView};
use blixard_policy::Principal;

use super::Context;
use crate::state::application::rollout::RolloutRecord;

/// A rollout without its first `from` steps.
pub(super) fn view(cx: &Context, record: &RolloutRecord, from: usize) -> RolloutView {
    let progress = &record.progress;
    let sees_all = cx.caller.is_host() || cx.caller.principal().is_some_and(Principal::is_admin);
    let repairer = record.baseline.as_ref().map_or(&record.author, |baseline| &baseline.author);
    let shown = |error: &Option<RolloutError>, author| {
        error.clone().map(|error| if sees_all || cx.sender.is(author) { error } else { for_others(error) })
    };
    RolloutView {
        id: record.id,
        version: record.version,
        goal: record.order.goal,
        digest: record.digest.clone(),
        started_at_ms: record.started_at_ms,
        ended_at_ms: record.ended_at_ms,
        error: shown(&progress.error, &record.author),
        step_count: progress.steps.as_ref().map_or(0, Vec::len),
        finished: progress.finished().skip(from).map(|(step, result)| step.view(Some(result))).collect(),
        current: progress.current().iter().map(|step| step.view(None)).collect(),
        awaits_client: record.awaits_client(),
        reported: record.reported,
        repair_error: shown(&record.repair_error, repairer),
    }
}

/// A message is written for the rights of the author, so it may name objects that others may not see.
fn for_others(RolloutError { status, body }: RolloutError) -> RolloutError {
    let message = "a step has failed; only administrators and the user who began the rollout see why".into();
    RolloutError { status, body: ApiError { message, details: vec![], suggestion: None, ..body } }
}
