//! `backup ls`.

use blixard_api::backup::{BackupPhase, BackupView};
use blixard_api::endpoint;
use clap::Args;

use super::subject::Named;
use crate::error::CliError;
use crate::output::Table;
use crate::output::results::list;
use crate::remote::context::Context;
use crate::units::{now_ms, show_age, show_bytes};

/// How many problems are shown below the table. They are those of the newest backups.
const NOTES_MAX: usize = 10;

/// Options of `backup ls`.
#[derive(Debug, Args)]
pub struct ListOptions {
    /// Only backups of vm:NAME, volume:NAME, app:NAME, project or NAME
    ///
    /// A backup of an application or a project is not listed under the names of its VMs and volumes.
    pub subject: Option<Named>,
    /// Only backups in this target
    #[arg(long, value_name = "NAME")]
    pub target: Option<String>,
}

pub async fn run(context: &Context, options: &ListOptions) -> Result<u8, CliError> {
    let mut backups = context.client.call(endpoint::ListBackups.at([&context.project])).await?.items;
    backups.retain(|backup| {
        options.subject.as_ref().is_none_or(|named| named.fits(&backup.subject))
            && options.target.as_ref().is_none_or(|target| *target == backup.target)
    });
    // The ids follow the clocks of the clients.
    backups.sort_by_key(|backup| backup.created_at_ms);
    list(context.output, &backups, |backup| backup.id.to_string(), |wide| table(&backups, wide, now_ms()))?;
    if !context.output.structured() && !context.output.wide() {
        let notes: Vec<_> = backups.iter().filter_map(|it| Some((it.id, problem(it)?))).collect();
        for (id, problem) in notes.iter().skip(notes.len().saturating_sub(NOTES_MAX)) {
            context.note(&format!("{id}: {problem}"));
        }
    }
    Ok(0)
}

fn problem(backup: &BackupView) -> Option<&String> {
    backup.damage.as_ref().or(backup.problem.as_ref())
}

fn status(backup: &BackupView) -> String {
    let percent = backup.progress.done.saturating_mul(100).checked_div(backup.progress.total);
    match (backup.phase, percent) {
        // Parts that have not begun are not in the total yet.
        (BackupPhase::Running, Some(percent)) => format!("running {}%", percent.min(99)),
        (BackupPhase::Complete | BackupPhase::Incomplete, _) if backup.damage.is_some() => "damaged".into(),
        (phase, _) => phase.to_string(),
    }
}

fn table(backups: &[BackupView], wide: bool, now_ms: u64) -> String {
    let mut head = vec!["ID", "SUBJECT", "STATUS", "AGE", "ADDED", "TARGET", "SCHEDULE"];
    let has_foreign = backups.iter().any(|backup| backup.cluster.is_some());
    head.extend(has_foreign.then_some("CLUSTER"));
    if wide {
        head.extend(["READ", "TOOK", "VERIFIED", "PROBLEM"]);
    }
    let mut table = Table::new(&head);
    let age = |at_ms: u64| show_age(now_ms.saturating_sub(at_ms));
    for backup in backups {
        let mut row = vec![
            backup.id.to_string(),
            backup.subject.to_string(),
            status(backup),
            age(backup.created_at_ms),
            show_bytes(backup.added_bytes),
            backup.target.clone(),
            backup.schedule.clone().unwrap_or_default(),
        ];
        row.extend(has_foreign.then(|| backup.cluster.clone().unwrap_or_else(|| "this".into())));
        if wide {
            let took = backup.ended_at_ms.map(|end| show_age(end.saturating_sub(backup.created_at_ms)));
            let check = backup.check.as_ref().filter(|check| check.problem.is_none());
            row.extend([
                show_bytes(backup.progress.done),
                took.unwrap_or_default(),
                check.and_then(|check| check.ended_at_ms).map(age).unwrap_or_default(),
                problem(backup).cloned().unwrap_or_default(),
            ]);
        }
        table.row(row);
    }
    table.render()
}
