//! `job`: the jobs of a project and their runs.

use blixard_api::client::LogsQuery;
use blixard_api::endpoint;
use blixard_api::job::{JobRun, JobView, RunPhase};
use clap::{Args, Subcommand};

use crate::error::CliError;
use crate::job_runs::{follow_run, stored};
use crate::output::Table;
use crate::output::results::{change_each, inspect_each, list};
use crate::output::screen::Screen;
use crate::remote::console::{copy, leave};
use crate::remote::context::Context;
use crate::units::{now_ms, show_age};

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
    #[command(visible_alias = "remove")]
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
    let (client, project) = (&context.client, context.project.borrowed());
    match command {
        JobCommand::Ls { name: None } => {
            let jobs = client.call(endpoint::ListJobs.at([project])).await?.items;
            list(context.output, &jobs, |job| job.name.clone(), |wide| jobs_table(&jobs, wide, now_ms()))?;
            Ok(0)
        }
        JobCommand::Ls { name: Some(name) } => {
            let runs = client.call(endpoint::GetJob.at((project, &name))).await?.runs;
            list(context.output, &runs, |run| run.number.to_string(), |_| runs_table(&runs, now_ms()))?;
            Ok(0)
        }
        JobCommand::Inspect(JobArgs { names }) => {
            inspect_each(context.output, &names, async |name| {
                Ok(client.call(endpoint::GetJob.at((project, &name))).await?)
            })
            .await
        }
        JobCommand::Logs(options) => logs(context, &options).await,
        JobCommand::Run { name, follow } => {
            let view = client.call(endpoint::RunJob.at((project, &name))).await?;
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
            change_each(context.output, &names, async |name| {
                Ok(client.pause_job(project, &name, true).await?.name)
            })
            .await
        }
        JobCommand::Resume(JobArgs { names }) => {
            change_each(context.output, &names, async |name| {
                Ok(client.pause_job(project, &name, false).await?.name)
            })
            .await
        }
        JobCommand::Rm(JobArgs { names }) => {
            change_each(context.output, &names, async |name| {
                Ok(client.call(endpoint::DeleteJob.at((project, &name))).await?.name)
            })
            .await
        }
    }
}

async fn logs(context: &Context, options: &JobLogsOptions) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.borrowed());
    let view = client.call(endpoint::GetJob.at((project, &options.name))).await?;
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
    use super::*;
    use crate::job_runs::tests::run;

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
}
