//! Advances a rollout in this process, for a cluster that cannot do it. The unfinished revision keeps the
//! trials, so that the next command checks or takes back what an interrupted one has changed.

use blixard_api::client::ClientError;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::{HistoryChange, Order, Progress, Step, Trials};
use blixard_workflow::plan::present::Present;
use blixard_workflow::revision;
use blixard_workflow::run::Runner;

use super::files::Folders;
use super::report;
use crate::error::CliError;
use crate::remote::context::Context;

/// Carries out these steps, with the trials that an earlier command has left.
pub async fn run(
    context: &Context,
    order: &Order,
    present: &Present,
    (steps, trials): (Vec<Step>, Trials),
    folders: &Folders,
) -> Result<(), CliError> {
    let (client, project) = (&context.client, context.project.as_str());
    let runs_rollouts = present.runs_rollouts();
    let runner = Runner { client, project, order, runs_rollouts, note: &|text| context.note(text) };
    let mut advance = runner.planned(steps, present, &trials);
    let mut progress = Progress { trials, ..Progress::default() };
    loop {
        let seen = progress.results.len();
        progress.apply(&advance);
        let has_failed = advance.has_ended && progress.error.is_some();
        let form = if has_failed { revision::failed } else { revision::unfinished };
        let has_changed = has_failed || advance.history.is_some() || !advance.trials.is_empty();
        let unfinished = || HistoryChange::Keep(form(order, progress.trials.clone()));
        let history = advance.history.filter(|_| advance.has_ended);
        if let Some(change) = history.or_else(|| (has_changed && order.goal != Goal::Remove).then(unfinished))
        {
            let stored = store(context, &order.application.name, &change).await;
            // After a failure, changes must still be taken back, and the first error is the one to show.
            stored.or_else(|error| if progress.error.is_some() { Ok(()) } else { Err(error) })?;
        }
        let finished: Vec<_> =
            progress.finished().skip(seen).map(|(step, result)| step.view(Some(result))).collect();
        report::finished(context, &finished).await?;
        if advance.has_ended {
            return progress.error.map_or(Ok(()), |error| Err(error.into()));
        }
        let current: Vec<_> = progress.current().iter().map(|step| step.view(None)).collect();
        folders.copy(context, &current).await?;
        advance = runner.advance(&progress).await;
    }
}

async fn store(context: &Context, name: &str, change: &HistoryChange) -> Result<(), ClientError> {
    if let HistoryChange::Keep(revision) = change {
        match context.client.keep_revision(&context.project, name, revision).await {
            // The next step or `apply` keeps it.
            Err(error @ ClientError::Refused(_)) if error.retryable() => return Ok(()),
            // A cluster with a lower feature level keeps nothing. Any stored history is stale now.
            Err(ClientError::Refused(_)) => {}
            other => return other,
        }
    }
    match context.client.forget_application(&context.project, name).await {
        Err(ClientError::Refused(_)) => Ok(()),
        other => other,
    }
}
