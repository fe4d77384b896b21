//! Shows the output of a run of a job, and finds its exit code.

use std::time::Duration;

use blixard_api::client::{ClientError, LogsQuery};
use blixard_api::endpoint;
use blixard_api::job::{JobRun, RunPhase};
use blixard_api::vm::VmView;

use crate::error::{CliError, code};
use crate::exit::ended;
use crate::output::printable;
use crate::output::screen::Screen;
use crate::remote::console::{copy, leave};
use crate::remote::context::Context;

/// Pause before a job is looked at again.
const LOOK: Duration = Duration::from_millis(500);

/// Prints the output that the cluster keeps of a run.
pub async fn stored(context: &Context, name: &str, run: Option<u64>, raw: bool) -> Result<(), CliError> {
    let output =
        context.client.call(endpoint::GetJobLogs.at((&context.project, name)).query("run", run)).await?;
    if context.output.structured() {
        return context.output.value(&output);
    }
    let mut screen = Screen::new(raw);
    let shown = [screen.show(output.text.as_bytes()).as_slice(), screen.end()].concat();
    context.output.text(&String::from_utf8_lossy(&shown))
}

/// Shows the output of all attempts of a run as it comes. Returns the exit code of the last one.
pub async fn follow_run(context: &Context, name: &str, number: u64, raw: bool) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.borrowed());
    // The VM whose output is shown, how much of it was, and whether that is all.
    let (mut vm, mut shown, mut is_whole) = (String::new(), 0, false);
    loop {
        let view = client.call(endpoint::GetJob.at((project, name))).await?;
        let run = view.runs.into_iter().find(|run| run.number == number);
        let Some(run) = run else {
            return Err(ended_with(name, number, "its result is no longer kept"));
        };
        if run.phase.has_ended() {
            if vm != run.vm || shown == 0 {
                match stored(context, name, Some(number), raw).await {
                    // It has written nothing.
                    Err(CliError::Client(error)) if error.status() == Some(404) => {}
                    other => other?,
                }
            } else if !is_whole {
                context
                    .output
                    .note(&format!("The end of the output is in `blixard job logs {name} {number}`."));
            }
            if let Some(reason) = unexplained(&run) {
                context
                    .output
                    .note(&printable(&format!("Run {number} of the job {name:?} failed: {reason}")));
            }
            return result(name, &run);
        }
        if vm != run.vm {
            (vm, shown, is_whole) = (run.vm, 0, false);
        }
        if run.phase == RunPhase::Running && !is_whole {
            let query = LogsQuery { follow: true, ..LogsQuery::default() };
            let copied = match client.logs(project, &vm, &query).await {
                Ok(stream) => {
                    let mut screen = Screen::new(raw);
                    let (seen, copied) = copy(stream, shown, &mut screen).await;
                    leave(&mut screen).await?;
                    shown = shown.max(seen);
                    copied
                }
                Err(error) => Err(error.into()),
            };
            match copied {
                // A node that is restarted also ends the stream.
                Ok(()) => is_whole = has_ended(client.call(endpoint::GetVm.at((project, &vm))).await),
                Err(CliError::Client(error)) if may_continue(&error) => {}
                Err(error) => return Err(error),
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Whether the VM of a run has ended. It is removed once its result is recorded.
fn has_ended(vm: Result<VmView, ClientError>) -> bool {
    vm.map_or_else(|error| error.status() == Some(404), |view| ended(&view))
}

/// Whether a log can be read later: the VM has none yet, or the connection broke.
fn may_continue(error: &ClientError) -> bool {
    error.retryable() || matches!(error.status(), Some(404 | 409 | 503))
}

/// Why a run with an exit code has failed, if that code does not say it: a deadline, for example.
fn unexplained(run: &JobRun) -> Option<&str> {
    let code = run.exit_code.filter(|code| *code > 0)?;
    run.reason.as_deref().filter(|reason| *reason != format!("exit code {code}"))
}

/// The exit code of a run that has ended.
fn result(name: &str, run: &JobRun) -> Result<u8, CliError> {
    match (run.phase, run.exit_code) {
        (RunPhase::Succeeded, _) => Ok(0),
        (_, Some(code)) if code > 0 => Ok(code),
        _ => Err(ended_with(name, run.number, run.reason.as_deref().unwrap_or("the reason is unknown"))),
    }
}

fn ended_with(name: &str, run: u64, reason: &str) -> CliError {
    CliError::Own(Box::new(CliError::Vm {
        message: format!("run {run} of the job {name:?} failed: {reason}"),
        suggestion: format!("blixard job logs {name} {run}"),
        code: code::ERROR,
    }))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn run(number: u64, phase: RunPhase) -> JobRun {
        JobRun {
            number,
            planned_ms: 0,
            added_ms: 1000,
            phase,
            attempts: 2,
            vm: format!("backup-{number}"),
            started_at_ms: Some(2000),
            ended_at_ms: phase.has_ended().then_some(7000),
            exit_code: None,
            reason: (phase == RunPhase::Failed).then(|| "exit code 3".into()),
        }
    }

    #[test]
    fn a_run_returns_the_exit_code_of_its_workload_or_the_reason_of_its_failure() {
        assert!(matches!(result("x", &run(1, RunPhase::Succeeded)), Ok(0)));
        let with = |exit_code| result("x", &JobRun { exit_code, ..run(1, RunPhase::Failed) });
        assert!(matches!(with(Some(3)), Ok(3)));
        // Its work was stopped at the deadline and ended cleanly.
        assert_eq!(with(Some(0)).unwrap_err().code(), code::OWN);
    }
}
