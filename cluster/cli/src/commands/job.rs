//! `job`, and `run` with a schedule, retries or a deadline.

use std::time::Duration;

use blixard_api::client::{ClientError, LogsQuery};
use blixard_api::job::{CreateJob, JobRun, JobSettings, JobView, RunPhase};
use blixard_api::placement::Restart;
use blixard_api::vm::{CreateVm, VmView};
use clap::{Args, Subcommand};

use crate::Context;
use crate::console::{copy, leave};
use crate::error::{CliError, code};
use crate::output::Table;
use crate::results::{change_each, created, inspect_each, list};
use crate::run::{RunOptions, with_image};
use crate::screen::Screen;
use crate::units::{now_ms, show_age};
use crate::wait::ended;

/// Pause before a job is looked at again.
const LOOK: Duration = Duration::from_millis(500);

/// Commands for jobs.
#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// List jobs, or the runs of one job
    #[command(visible_alias = "list")]
    Ls {
        /// Name of a job
        #[arg(value_name = "JOB")]
        name: Option<String>,
    },
    /// Show all details of jobs as a JSON array
    Inspect(JobArgs),
    /// Show the output of a run, also after its VM is gone
    Logs(JobLogsOptions),
    /// Start a run now
    Run {
        /// Name
        #[arg(value_name = "JOB")]
        name: String,
        /// Show its output until it has ended, and return its exit code
        #[arg(short, long)]
        follow: bool,
    },
    /// Suspend the schedule of jobs; runs that have begun continue
    Pause(JobArgs),
    /// Let the schedule of jobs continue
    Resume(JobArgs),
    /// Remove jobs with their results, and the VMs of their runs
    #[command(visible_alias = "remove", alias = "delete")]
    Rm(JobArgs),
}

/// Some jobs.
#[derive(Debug, Args)]
pub struct JobArgs {
    /// Names
    #[arg(required = true, value_name = "JOB")]
    pub names: Vec<String>,
}

/// Options of `job logs`.
#[derive(Debug, Args)]
pub struct JobLogsOptions {
    /// Keep printing new output until the run has ended
    ///
    /// The command then returns the exit code of the run.
    #[arg(short, long)]
    pub follow: bool,
    /// Do not remove terminal control sequences from the output
    ///
    /// Without this option, a terminal gets only text and colours. Files and pipes always get all bytes.
    #[arg(long)]
    pub raw: bool,
    /// Name
    #[arg(value_name = "JOB")]
    pub name: String,
    /// Number of the run [default: the newest one]
    pub run: Option<u64>,
}

/// `job`.
pub async fn job(context: &Context, command: JobCommand) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.as_str());
    match command {
        JobCommand::Ls { name: None } => {
            let jobs = client.list_jobs(project).await?.items;
            list(context, &jobs, |job| job.name.clone(), |wide| jobs_table(&jobs, wide, now_ms()))?;
            Ok(0)
        }
        JobCommand::Ls { name: Some(name) } => {
            let runs = client.job(project, &name).await?.runs;
            list(context, &runs, |run| run.number.to_string(), |_| runs_table(&runs, now_ms()))?;
            Ok(0)
        }
        JobCommand::Inspect(JobArgs { names }) => {
            inspect_each(context, &names, async |name| Ok(client.job(project, &name).await?)).await
        }
        JobCommand::Logs(options) => logs(context, &options).await,
        JobCommand::Run { name, follow } => {
            let view = client.run_job(project, &name).await?;
            let run = view.runs.first().map_or(0, |run| run.number);
            if follow {
                return follow_run(context, &name, run, false).await;
            }
            if context.output.structured() {
                context.output.value(&view)?;
            } else {
                context.output.line(&run.to_string())?;
            }
            Ok(0)
        }
        JobCommand::Pause(JobArgs { names }) => {
            change_each(context, &names, async |name| Ok(client.pause_job(project, &name, true).await?.name))
                .await
        }
        JobCommand::Resume(JobArgs { names }) => {
            change_each(context, &names, async |name| Ok(client.pause_job(project, &name, false).await?.name))
                .await
        }
        JobCommand::Rm(JobArgs { names }) => {
            change_each(context, &names, async |name| Ok(client.delete_job(project, &name).await?.name)).await
        }
    }
}

/// Creates the job that `run` asks for. One that runs once is followed until it has ended, as a VM is.
pub async fn create(
    context: &Context,
    options: &RunOptions,
    request: CreateVm,
    settings: JobSettings,
) -> Result<u8, CliError> {
    let has_schedule = settings.schedule.is_some();
    check(options, has_schedule)?;
    let CreateVm { id, name, mut spec, attachments } = request;
    spec.restart = Restart::default();
    let job = CreateJob { id, name, spec, attachments, settings };
    let (client, project) = (&context.client, context.project.as_str());
    let submit = async |image: String| {
        let mut job = job.clone();
        job.spec.image = image;
        client.create_job(project, &job).await
    };
    let view = with_image(context, options.pull, options.platform.clone(), &job.spec.image, submit).await?;
    if options.detach || has_schedule {
        return created(context, &view, &view.name);
    }
    let result = follow_run(context, &view.name, 1, options.raw).await;
    // After a lost connection, the run may continue.
    if options.rm && matches!(result, Ok(_) | Err(CliError::Own(_))) {
        client.delete_job(project, &view.name).await?;
    }
    result
}

/// Refuses options that have no meaning for a job.
fn check(options: &RunOptions, has_schedule: bool) -> Result<(), CliError> {
    let wrong = [
        (
            options.interactive || options.tty,
            "-i and -t",
            "leave them out; blixard job logs shows its output",
        ),
        (options.settings.placement.restart.is_some(), "--restart", "use --retries N"),
        (
            !options.settings.mounts.folders()?.is_empty(),
            "a folder of this computer",
            "use a volume: -v NAME:/PATH",
        ),
        (options.rm && has_schedule, "--rm", "leave it out; the VM of each run is removed"),
    ];
    match wrong.into_iter().find(|(is_wrong, ..)| *is_wrong) {
        None => Ok(()),
        Some((_, what, instead)) => {
            Err(CliError::Usage { message: format!("a job cannot have {what}"), suggestion: instead.into() })
        }
    }
}

async fn logs(context: &Context, options: &JobLogsOptions) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.as_str());
    let view = client.job(project, &options.name).await?;
    let run = match options.run {
        Some(number) => view.runs.iter().find(|run| run.number == number),
        None => view.runs.first(),
    };
    match run {
        Some(run) if options.follow => follow_run(context, &options.name, run.number, options.raw).await,
        Some(run) if run.phase == RunPhase::Running => {
            let stream = client.logs(project, &run.vm, &LogsQuery::default()).await?;
            let mut screen = Screen::new(options.raw);
            let copied = copy(stream, 0, &mut screen).await.1;
            leave(&mut screen).await?;
            copied.map(|()| 0)
        }
        _ => {
            // Without a number, the node would return the output of an older run if the newest has none.
            let number = options.run.or(run.map(|run| run.number));
            stored(context, &options.name, number, options.raw).await.map(|()| 0)
        }
    }
}

/// Prints the output that the cluster keeps of a run.
async fn stored(context: &Context, name: &str, run: Option<u64>, raw: bool) -> Result<(), CliError> {
    let output = context.client.job_output(&context.project, name, run).await?;
    if context.output.structured() {
        return context.output.value(&output);
    }
    let mut screen = Screen::new(raw);
    let shown = [screen.show(output.text.as_bytes()).as_slice(), screen.end()].concat();
    context.output.text(&String::from_utf8_lossy(&shown))
}

/// Shows the output of all attempts of a run as it comes. Returns the exit code of the last one.
async fn follow_run(context: &Context, name: &str, number: u64, raw: bool) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.as_str());
    // The VM whose output is shown, how much of it was, and whether that is all.
    let (mut vm, mut shown, mut is_whole) = (String::new(), 0, false);
    loop {
        let view = client.job(project, name).await?;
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
                Ok(()) => is_whole = has_ended(client.vm(project, &vm).await),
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

fn jobs_table(jobs: &[JobView], wide: bool, now: u64) -> String {
    let mut head = vec!["NAME", "SCHEDULE", "NEXT", "LAST RUN", "RESULT"];
    if wide {
        head.extend(["TIME ZONE", "IMAGE", "SUCCEEDED", "FAILED", "SKIPPED"]);
    }
    let mut table = Table::new(&head);
    for job in jobs {
        let last = job.runs.first();
        let next = job.next_ms.map(|next| format!("in {}", show_age(next.saturating_sub(now))));
        let mut row = vec![
            job.name.clone(),
            job.settings.schedule.clone().unwrap_or_default(),
            if job.paused { "paused".into() } else { next.unwrap_or_default() },
            last.map(|run| format!("{} ago", show_age(now.saturating_sub(run.added_ms)))).unwrap_or_default(),
            last.map(outcome).unwrap_or_default(),
        ];
        if wide {
            let zone = job.settings.schedule.as_ref().map(|_| "UTC".to_owned());
            row.push(job.settings.timezone.clone().or(zone).unwrap_or_default());
            row.push(job.spec.image.clone());
            row.extend([job.succeeded, job.failed, job.skipped].map(|count| count.to_string()));
        }
        table.row(row);
    }
    table.render()
}

fn runs_table(runs: &[JobRun], now: u64) -> String {
    let mut table = Table::new(&["RUN", "BEGAN", "TOOK", "ATTEMPTS", "RESULT", "VM"]);
    for run in runs {
        let end = run.ended_at_ms.unwrap_or(now);
        let vm = if run.phase == RunPhase::Running { run.vm.clone() } else { String::new() };
        table.row(vec![
            run.number.to_string(),
            format!("{} ago", show_age(now.saturating_sub(run.added_ms))),
            run.started_at_ms.map(|start| show_age(end.saturating_sub(start))).unwrap_or_default(),
            run.attempts.to_string(),
            outcome(run),
            vm,
        ]);
    }
    table.render()
}

/// The phase of a run, with the reason if there is one.
fn outcome(run: &JobRun) -> String {
    let reason = run.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    format!("{}{reason}", run.phase)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Cli, Command};

    fn run(number: u64, phase: RunPhase) -> JobRun {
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
    fn runs_are_listed_with_time_and_reason() {
        let runs = [run(2, RunPhase::Running), run(1, RunPhase::Failed)];
        assert_eq!(
            runs_table(&runs, 62_000),
            "RUN   BEGAN     TOOK   ATTEMPTS   RESULT                VM\n\
             2     61s ago   60s    2          running               backup-2\n\
             1     61s ago   5s     2          failed: exit code 3   -\n"
        );
    }

    #[test]
    fn a_run_returns_the_exit_code_of_its_workload_or_the_reason_of_its_failure() {
        assert!(matches!(result("x", &run(1, RunPhase::Succeeded)), Ok(0)));
        let with = |exit_code| result("x", &JobRun { exit_code, ..run(1, RunPhase::Failed) });
        assert!(matches!(with(Some(3)), Ok(3)));
        // Its work was stopped at the deadline and ended cleanly.
        assert_eq!(with(Some(0)).unwrap_err().code(), code::OWN);
    }

    #[test]
    fn run_creates_a_job_only_with_a_schedule_retries_or_a_deadline() {
        let parse = |words: &str| {
            let words = ["blixard", "run"].into_iter().chain(words.split(' '));
            match Cli::try_parse_from(words).map(|cli| cli.command) {
                Ok(Command::Run(run)) => Ok(run),
                other => Err(other.map(|_| ())),
            }
        };
        assert!(parse("img").unwrap().job.settings().is_none());
        let nightly = parse("--schedule @daily --timezone Europe/Berlin --overlap allow img").unwrap();
        let settings = nightly.job.settings().unwrap();
        assert_eq!((settings.schedule.as_deref(), settings.retries), (Some("@daily"), 0));
        assert!(check(&nightly, true).is_ok());
        assert_eq!(parse("--deadline 1h img").unwrap().job.settings().unwrap().deadline_ms, Some(3_600_000));
        assert!(parse("--timezone UTC img").is_err(), "without a schedule it has no meaning");
        for wrong in
            ["-it --retries 1 img", "--restart always --retries 1 img", "-v .:/src --deadline 1m img"]
        {
            let options = parse(wrong).unwrap();
            assert!(check(&options, false).is_err(), "{wrong}");
        }
    }
}
