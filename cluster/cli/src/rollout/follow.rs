//! Follows a rollout that the cluster runs.

use std::time::{Duration, Instant};

use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_api::retry::Pauses;
use blixard_api::rollout::{AcknowledgeRollout, CLIENT_WAIT_MS, RolloutView};

use super::files::{COPY, Folders};
use super::report;
use crate::error::{CliError, code};
use crate::local::signals::interrupted;
use crate::output::progress::Progress;
use crate::remote::context::Context;

/// Longest wait of one request. Each request also shows that the cluster still has a leader.
const POLL_TIME: Duration = Duration::from_secs(20);
/// For how long a node may be unreachable, or a cluster without a leader.
const PATIENCE: Duration = Duration::from_secs(60);

/// Prints the steps of a rollout until it ends. Only the client that has begun it has `folders`, and does the
/// client's part.
pub async fn follow(
    context: &Context,
    name: &str,
    mut rollout: RolloutView,
    mut folders: Option<&Folders>,
) -> Result<(), CliError> {
    let (mut seen, mut has_copied) = (0, false);
    loop {
        report::finished(context, &rollout.finished).await?;
        seen += rollout.finished.len();
        let id = rollout.id;
        let acknowledge = async |steps| {
            let request = AcknowledgeRollout { id, steps };
            // If the cluster needs it and does not get it, the rollout fails with that reason.
            drop(
                patiently(async || {
                    context
                        .client
                        .call(endpoint::AcknowledgeRollout.at((&context.project, name)).json(&request))
                        .await
                })
                .await,
            );
        };
        if rollout.ended_at_ms.is_some() {
            if folders.is_some() {
                acknowledge(seen).await;
            }
            return rollout.error.map_or(Ok(()), |error| Err(error.into()));
        }
        if let Some(folders) = folders.filter(|_| rollout.awaits_client) {
            let keep_waiting = async {
                loop {
                    tokio::time::sleep(Duration::from_millis(CLIENT_WAIT_MS / 4)).await;
                    acknowledge(seen).await;
                }
            };
            let copied = tokio::select! {
                copied = folders.copy(context, &rollout.current) => copied,
                never = keep_waiting => never,
            };
            has_copied |= rollout.current.iter().any(|step| step.action == COPY);
            acknowledge(seen + rollout.current.len()).await;
            copied?;
        }
        let _shown = Progress::start(context.output, &activity(name, &rollout, seen));
        let read = async |from| {
            let wait = Some((rollout.version, POLL_TIME));
            patiently(async || context.client.rollout(&context.project, name, from, wait).await).await
        };
        let mut next = tokio::select! {
            next = read(seen) => next.map_err(|error| lost(context, name, error))?,
            // A copy has installed a handler, so the signal no longer ends the process.
            () = interrupted(), if has_copied => return Err(left(context, name, "interrupted", code::INTERRUPTED)),
        };
        if next.id != id {
            next = read(0).await.map_err(|error| lost(context, name, error))?;
            // Another user may have applied the same file.
            if (next.goal, &next.digest) != (rollout.goal, &rollout.digest) {
                return Err(replaced(context, name));
            }
            (seen, folders) = (0, None);
        }
        rollout = next;
    }
}

/// Repeats a request while its wait times out, and for a while if the node or the leader is away.
async fn patiently<T>(request: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let (mut pauses, mut answered) = (Pauses::default(), Instant::now());
    loop {
        match request().await {
            Err(error) if error.status() == Some(408) => answered = Instant::now(),
            Err(error) if error.retryable() && answered.elapsed() < PATIENCE => {
                tokio::time::sleep(pauses.pause()).await;
            }
            other => return other,
        }
    }
}

fn activity(name: &str, rollout: &RolloutView, finished: usize) -> String {
    let what = match rollout.current.first() {
        Some(step) => format!(
            "{} {} ({} of {})",
            step.action.replace('_', " "),
            step.name,
            finished + 1,
            rollout.step_count
        ),
        None if rollout.error.is_some() => "taking changes back".into(),
        None => format!("rolling out {name}"),
    };
    format!("{what}; continues after Ctrl-C")
}

fn lost(context: &Context, name: &str, error: ClientError) -> CliError {
    if error.status() == Some(404) {
        return replaced(context, name);
    }
    let error = CliError::from(error);
    left(context, name, &error.to_api().message, error.code())
}

fn left(context: &Context, name: &str, why: &str, code: u8) -> CliError {
    let message = format!("{why}; the rollout of {name:?} continues in the cluster");
    CliError::Vm { message, suggestion: status_command(context, name), code }
}

fn replaced(context: &Context, name: &str) -> CliError {
    let message = format!("another change of {name:?} has replaced this rollout");
    CliError::Vm { message, suggestion: status_command(context, name), code: code::CONFLICT }
}

fn status_command(context: &Context, name: &str) -> String {
    format!("blixard rollout status -p {} {name}", context.project)
}
