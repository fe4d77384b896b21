//! `schedule`: backups and snapshots at set times, and their retention.

use std::time::Duration;

use blixard_api::backup::BackupSubject;
use blixard_api::endpoint;
use blixard_api::schedule::{CreateSchedule, Retention, ScheduleKind, ScheduleSpec, ScheduleView};
use clap::{ArgGroup, Args, Subcommand};

use crate::error::{CliError, code};
use crate::output::Table;
use crate::output::progress::Progress;
use crate::output::results::{change_each, created, inspect_each, list};
use crate::remote::context::Context;
use crate::units::{milliseconds, now_ms, parse_duration, show_age};

/// Time between two looks at a run that is under way.
const LOOK_PAUSE: Duration = Duration::from_millis(200);
const HOUR_MS: u64 = 3_600_000;

/// `schedule …`
#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Create a schedule of backups or of snapshots
    ///
    /// A run stays if any --keep option keeps it. Without these options nothing is removed.
    Create(CreateOptions),
    /// List schedules
    #[command(visible_alias = "list")]
    Ls,
    /// Show all details of schedules as a JSON array
    Inspect(Names),
    /// Change the times, the target or the retention of a schedule
    ///
    /// Other settings stay, and 0 removes a --keep rule. Retention changes when the next run ends.
    Update {
        /// Name of the schedule
        name: String,
        /// Times: "0 3 * * *" as in cron, or @hourly, @daily, @weekly, @monthly or @yearly
        #[arg(long, value_name = "TIMES")]
        cron: Option<String>,
        #[command(flatten)]
        settings: Settings,
    },
    /// Run a schedule now, and wait for the end of the run
    Run {
        /// Name of the schedule
        name: String,
        /// Do not wait
        #[arg(short, long)]
        detach: bool,
    },
    /// Stop the runs and the retention of schedules; a run that has begun continues
    Pause(Names),
    /// Let paused schedules continue
    Resume(Names),
    /// Remove schedules; their backups and snapshots stay
    #[command(visible_alias = "remove")]
    Rm(Names),
}

/// Some schedules.
#[derive(Debug, Args)]
pub struct Names {
    /// Names
    #[arg(required = true, value_name = "SCHEDULE")]
    names: Vec<String>,
}

/// Options of `schedule create`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("subject").required(true))]
pub struct CreateOptions {
    /// Name of the new schedule, unique in the project
    name: String,
    /// Back up vm:NAME, volume:NAME, app:NAME or project
    #[arg(long, value_name = "SUBJECT", group = "subject")]
    backup: Option<BackupSubject>,
    /// Take snapshots of vm:NAME, volume:NAME, app:NAME or project
    #[arg(long, value_name = "SUBJECT", group = "subject", conflicts_with = "target")]
    snapshot: Option<BackupSubject>,
    /// Times: "0 3 * * *" as in cron, or @hourly, @daily, @weekly, @monthly or @yearly
    #[arg(long, value_name = "TIMES")]
    cron: String,
    #[command(flatten)]
    settings: Settings,
}

/// The options that `create` and `update` share.
#[derive(Debug, Args)]
pub struct Settings {
    /// Time zone of the times and of retention, for example Europe/Berlin; a new schedule has UTC
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    /// Target of the backups; a new schedule has the default target
    #[arg(long, value_name = "NAME")]
    target: Option<String>,
    /// Keep the newest N runs
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_last: Option<u32>,
    /// Keep the newest run of each of the last N hours that have one
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_hourly: Option<u32>,
    /// The same for days
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_daily: Option<u32>,
    /// The same for weeks, which begin on Monday
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_weekly: Option<u32>,
    /// The same for months
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_monthly: Option<u32>,
    /// The same for years
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_yearly: Option<u32>,
    /// Keep all runs within this time before the newest one, for example 48h, 30d or 2w
    #[arg(long, value_name = "TIME", value_parser = parse_within)]
    keep_within: Option<u64>,
}

fn parse_count(text: &str) -> Result<u32, &'static str> {
    if text == "unlimited" {
        Ok(u32::MAX)
    } else {
        text.parse().map_err(|_| "expected a number, or unlimited")
    }
}

/// Refuses `m`, because it means months to restic and minutes in the other options of this program.
fn parse_within(text: &str) -> Result<u64, &'static str> {
    let has_units = text.ends_with(['h', 'd', 'w']) && !text.contains(['m', 's']);
    let time = parse_duration(text).ok().filter(|_| has_units || text == "0");
    time.map(milliseconds).ok_or("expected hours, days or weeks, for example 48h, 30d or 2w")
}

impl Settings {
    fn applied_to(self, spec: ScheduleSpec) -> ScheduleSpec {
        let keep = Retention {
            last: self.keep_last.unwrap_or(spec.keep.last),
            hourly: self.keep_hourly.unwrap_or(spec.keep.hourly),
            daily: self.keep_daily.unwrap_or(spec.keep.daily),
            weekly: self.keep_weekly.unwrap_or(spec.keep.weekly),
            monthly: self.keep_monthly.unwrap_or(spec.keep.monthly),
            yearly: self.keep_yearly.unwrap_or(spec.keep.yearly),
            within_ms: self.keep_within.unwrap_or(spec.keep.within_ms),
        };
        let (timezone, target) = (self.timezone.or(spec.timezone), self.target.or(spec.target));
        ScheduleSpec { timezone, target, keep, ..spec }
    }
}

/// `schedule`.
pub async fn schedule(context: &Context, command: ScheduleCommand) -> Result<u8, CliError> {
    let (client, output, project) = (&context.client, context.output, context.project.borrowed());
    let pause = async |name: String, paused| Ok(client.pause_schedule(project, &name, paused).await?.name);
    match command {
        ScheduleCommand::Create(options) => create(context, options).await,
        ScheduleCommand::Ls => {
            let all = client.call(endpoint::ListSchedules.at([project])).await?.items;
            list(output, &all, |it| it.name.clone(), |wide| table(&all, wide, now_ms()))?;
            Ok(0)
        }
        ScheduleCommand::Inspect(Names { names }) => {
            inspect_each(output, &names, async |name| {
                Ok(client.call(endpoint::GetSchedule.at((project, &name))).await?)
            })
            .await
        }
        ScheduleCommand::Update { name, cron, settings } => {
            let spec =
                settings.applied_to(client.call(endpoint::GetSchedule.at((project, &name))).await?.spec);
            let spec = ScheduleSpec { cron: cron.unwrap_or(spec.cron), ..spec };
            saved(context, &client.call(endpoint::PutSchedule.at((project, &name)).json(&spec)).await?)
        }
        ScheduleCommand::Run { name, detach } => run(context, &name, detach).await,
        ScheduleCommand::Pause(Names { names }) => {
            change_each(output, &names, async |name| pause(name, true).await).await
        }
        ScheduleCommand::Resume(Names { names }) => {
            change_each(output, &names, async |name| pause(name, false).await).await
        }
        ScheduleCommand::Rm(Names { names }) => {
            change_each(output, &names, async |name| {
                client.call(endpoint::DeleteSchedule.at((project, &name))).await?;
                Ok(name)
            })
            .await
        }
    }
}

async fn create(context: &Context, options: CreateOptions) -> Result<u8, CliError> {
    let CreateOptions { name, backup, snapshot, cron, settings } = options;
    let kind = if backup.is_some() { ScheduleKind::Backup } else { ScheduleKind::Snapshot };
    let subject = backup.or(snapshot).ok_or_else(|| CliError::Usage {
        message: "the schedule has no subject".into(),
        suggestion: "add --backup vm:NAME or --snapshot vm:NAME".into(),
    })?;
    let spec = ScheduleSpec { kind, subject, target: None, cron, timezone: None, keep: Retention::default() };
    let new = CreateSchedule { name, spec: settings.applied_to(spec) };
    saved(context, &context.client.call(endpoint::CreateSchedule.at([&context.project]).json(&new)).await?)
}

fn saved(context: &Context, schedule: &ScheduleView) -> Result<u8, CliError> {
    let ScheduleView { name, spec, .. } = schedule;
    if spec.keep.keeps_all() {
        context.output.note(&format!(
            "{name} removes none of its {}s; to limit them: blixard schedule update {name} --keep-last N",
            spec.kind
        ));
    }
    created(context.output, schedule, name)
}

async fn run(context: &Context, name: &str, detach: bool) -> Result<u8, CliError> {
    let (client, project) = (&context.client, &context.project);
    let mut schedule = client.call(endpoint::RunSchedule.at((project, name))).await?;
    let mut run = schedule.last_run.clone();
    let progress = Progress::start(context.output, &format!("running {name}"));
    while let Some(own) = run.as_mut().filter(|run| run.ended_at_ms.is_none() && !detach) {
        tokio::time::sleep(LOOK_PAUSE).await;
        schedule = client.call(endpoint::GetSchedule.at((project, name))).await?;
        match &schedule.last_run {
            Some(last) if last.number == own.number => own.clone_from(last),
            // The next run has begun right after the end of this one.
            Some(last) if last.number > own.number => {
                (own.ended_at_ms, own.problem) = (Some(last.began_at_ms), schedule.problem.clone());
            }
            // A node that lags has answered.
            _ => {}
        }
        if let Some(id) = own.backup.filter(|_| progress.is_shown())
            && let Ok(backup) = client.call(endpoint::GetBackup.at((project, &id.to_string()))).await
        {
            progress.bytes(backup.progress.done, backup.progress.total);
        }
    }
    drop(progress);
    if let Some(problem) = run.as_mut().and_then(|run| run.problem.take()) {
        return Err(CliError::Vm {
            message: format!("the run of the schedule {name:?} has failed: {problem}"),
            suggestion: format!("remove the cause, then: blixard schedule run {name}"),
            code: code::ERROR,
        });
    }
    let result = run.and_then(|run| run.backup.map(|id| id.to_string()).or(run.snapshot));
    created(context.output, &schedule, &result.unwrap_or_default())
}

fn show_retention(keep: &Retention) -> String {
    let Retention { last, hourly, daily, weekly, monthly, yearly, within_ms } = *keep;
    let names = ["last", "hourly", "daily", "weekly", "monthly", "yearly"];
    let counts = names.into_iter().zip([last, hourly, daily, weekly, monthly, yearly]);
    let mut rules: Vec<String> = counts
        .filter(|(_, count)| *count > 0)
        .map(
            |(rule, count)| {
                if count == u32::MAX { format!("{rule}=unlimited") } else { format!("{rule}={count}") }
            },
        )
        .collect();
    rules.extend((within_ms > 0).then(|| match within_ms % (24 * HOUR_MS) {
        0 => format!("within={}d", within_ms / (24 * HOUR_MS)),
        _ => format!("within={}h", within_ms as f64 / HOUR_MS as f64),
    }));
    if rules.is_empty() { "all".into() } else { rules.join(",") }
}

fn result(schedule: &ScheduleView) -> String {
    match (&schedule.last_run, &schedule.problem) {
        (None, _) => String::new(),
        (Some(run), None) if run.ended_at_ms.is_none() => "running".into(),
        (Some(run), Some(problem)) if run.ended_at_ms.is_none() => {
            format!("running after a failure: {problem}")
        }
        (Some(_), None) => "succeeded".into(),
        (Some(_), Some(problem)) => format!("failed: {problem}"),
    }
}

fn table(schedules: &[ScheduleView], wide: bool, now_ms: u64) -> String {
    let mut head = vec!["NAME", "KIND", "SUBJECT", "SCHEDULE", "KEEP", "NEXT", "LAST RUN"];
    if wide {
        head.extend(["TIME ZONE", "TARGET", "SUCCEEDED", "FAILED", "SKIPPED"]);
    }
    head.push("RESULT");
    let mut table = Table::new(&head);
    for schedule in schedules {
        let spec = &schedule.spec;
        let next = schedule.next_ms.map(|next| format!("in {}", show_age(next.saturating_sub(now_ms))));
        let age = schedule.last_run.as_ref().map(|run| show_age(now_ms.saturating_sub(run.began_at_ms)));
        let mut row = vec![
            schedule.name.clone(),
            spec.kind.to_string(),
            spec.subject.to_string(),
            spec.cron.clone(),
            show_retention(&spec.keep),
            if schedule.paused { "paused".into() } else { next.unwrap_or_default() },
            age.map(|age| format!("{age} ago")).unwrap_or_default(),
        ];
        if wide {
            row.push(spec.timezone.clone().unwrap_or_else(|| "UTC".into()));
            row.push(spec.target.clone().unwrap_or_default());
            row.extend([schedule.succeeded, schedule.failed, schedule.skipped].map(|it| it.to_string()));
        }
        row.push(result(schedule));
        table.row(row);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_that_restic_would_read_as_months_is_refused() {
        assert_eq!((parse_within("1d12h"), parse_within("0")), (Ok(36 * HOUR_MS), Ok(0)));
        for wrong in ["6m", "1m2d", "1y", "30", "90s", "d", ""] {
            assert!(parse_within(wrong).is_err(), "{wrong}");
        }
    }
}
