//! `backup restore`, and the commands that show and cancel restores.

use std::time::{Duration, Instant};

use blixard_api::backup::BackupSubject;
use blixard_api::backup_restore::{BackupRestoreView, OnExisting, RestoreBackup, RestorePhase};
use blixard_api::endpoint;
use blixard_api::moment;
use clap::{Args, Subcommand};

use crate::error::{CliError, code};
use crate::options::moments::parse_past_moment;
use crate::output::progress::Progress;
use crate::output::{Table, results};
use crate::remote::context::{Context, new_id};
use crate::units::{now_ms, show_age, show_bytes};

/// Shortest and longest time between two looks at a restore.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// For how long the node may be away while a restore is followed.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// The subcommands of `backup` that are about restores.
#[derive(Debug, Subcommand)]
pub enum RestoreCommand {
    /// Restore VMs and volumes from a backup
    ///
    /// They get their old names, and the restore is refused if one of these exists. It also creates the
    /// images, networks and secrets that they need. No VM or volume changes until all data is downloaded and
    /// checked. The restore continues if this command ends.
    Restore(RestoreArgs),
    /// List the restores of the project
    Restores,
    /// Cancel restores, and remove what they have downloaded
    CancelRestore {
        /// Ids of restores, or their ends
        #[arg(required = true, value_name = "RESTORE")]
        ids: Vec<String>,
    },
}

/// The options of `backup restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The id of a backup, or vm:NAME, volume:NAME, app:NAME or project for its newest usable backup
    ///
    /// A VM or a volume is also found in the backups of its application and its project.
    #[arg(value_name = "BACKUP")]
    backup: String,
    /// Take the newest backup that is not newer than this: 2h (ago), or 2026-01-31T14:00
    #[arg(long, value_name = "TIME", value_parser = parse_past_moment)]
    at: Option<u64>,
    /// Take the newest backup of this other cluster, which `backup ls` shows
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Restore only vm:NAME with its volumes, volume:NAME or app:NAME. Can be repeated
    #[arg(long, value_name = "SUBJECT")]
    only: Vec<BackupSubject>,
    /// Replace VMs and volumes that exist. The VMs must be stopped. The old data stays until you remove it
    #[arg(long, conflicts_with_all = ["skip_existing", "copy_as"])]
    replace: bool,
    /// Leave VMs and volumes that exist as they are, and restore the others
    #[arg(long, conflicts_with = "copy_as")]
    skip_existing: bool,
    /// Restore one VM or volume as a copy with this name
    ///
    /// The volumes of a VM become NAME-VOLUME. The copy has no published ports, fixed addresses or aliases,
    /// belongs to no application or service, and can only read its shares.
    #[arg(long = "as", value_name = "NAME")]
    copy_as: Option<String>,
    /// Do not start the VMs that ran, and pause the schedules of restored jobs
    #[arg(long)]
    no_start: bool,
    /// Restore what can be read of a damaged or incomplete backup, and list the rest
    ///
    /// Lost parts of a disk become zeros, and its VM is not started. The exit code is 1 if anything is lost.
    #[arg(long)]
    salvage: bool,
    /// Restore shared volumes as ordinary ones. Without this they are refused
    #[arg(long)]
    unshare: bool,
    /// Put all disks on this storage, or on `local` [default: the one that each had]
    #[arg(long, value_name = "NAME")]
    storage: Option<String>,
    /// Print the id of the restore, and do not wait for its end
    #[arg(short, long)]
    detach: bool,
}

/// Runs one of these subcommands.
pub async fn run(context: &Context, command: RestoreCommand) -> Result<u8, CliError> {
    let (client, project) = (&context.client, &context.project);
    match command {
        RestoreCommand::Restore(args) => restore(context, args).await,
        RestoreCommand::Restores => {
            let restores = client.call(endpoint::ListBackupRestores.at([project])).await?.items;
            results::list(context.output, &restores, |it| it.id.to_string(), |_| table(&restores))?;
            Ok(0)
        }
        RestoreCommand::CancelRestore { ids } => {
            let cancel = async |id: String| {
                Ok(client.call(endpoint::CancelBackupRestore.at((project, &id))).await?.id.to_string())
            };
            results::change_each(context.output, &ids, cancel).await
        }
    }
}

async fn restore(context: &Context, args: RestoreArgs) -> Result<u8, CliError> {
    let RestoreArgs { backup, at, cluster, only, copy_as, no_start, salvage, unshare, storage, .. } = args;
    let of_search = at.map(|_| ("--at", "TIME")).or(cluster.as_ref().map(|_| ("--cluster", "ID")));
    if let Some((option, value)) = of_search.filter(|_| backup.parse::<BackupSubject>().is_err()) {
        return Err(CliError::Usage {
            message: format!("{option} chooses a backup, so it needs a subject instead of an id"),
            suggestion: format!("blixard backup restore vm:NAME {option} {value}"),
        });
    }
    let existing = match (args.replace, args.skip_existing) {
        (true, _) => OnExisting::Replace,
        (_, true) => OnExisting::Keep,
        _ => OnExisting::Refuse,
    };
    let id = new_id()?.untyped();
    let request = RestoreBackup {
        id,
        backup,
        at_ms: at,
        cluster,
        existing,
        only,
        copy_as,
        no_start,
        salvage,
        unshare,
        storage,
    };
    let begun =
        context.client.call(endpoint::CreateBackupRestore.at([&context.project]).json(&request)).await?;
    context.note(&format!(
        "Restoring from the backup {} of {}.",
        begun.backup,
        moment::show(begun.backup_at_ms)
    ));
    if args.detach {
        return results::created(context.output, &begun, &id.to_string());
    }
    let ended = follow(context, begun).await?;
    for note in &ended.notes {
        context.note(&format!("Note: {note}"));
    }
    if context.output.structured() {
        context.output.value(&ended)?;
    } else {
        results::lines(context.output, &Vec::from_iter(ended.restored.iter().map(ToString::to_string)))?;
    }
    let problem = ended.problem.as_deref().unwrap_or_default();
    let (message, suggestion) = match ended.phase {
        RestorePhase::Complete if ended.restored.is_empty() => {
            context.note("No VM or volume was missing.");
            return Ok(0);
        }
        RestorePhase::Complete => return Ok(0),
        RestorePhase::Incomplete => {
            (format!("the restore is incomplete: {problem}"), "check what was restored before you use it")
        }
        RestorePhase::Cancelled => ("the restore was cancelled".to_owned(), "no VM or volume has changed"),
        _ => (format!("the restore has failed: {problem}"), "no VM or volume has changed"),
    };
    Err(CliError::Vm { message, suggestion: suggestion.into(), code: code::ERROR })
}

/// Shows the progress of a restore, and returns it when it has ended in any way.
pub async fn follow(
    context: &Context,
    mut restore: BackupRestoreView,
) -> Result<BackupRestoreView, CliError> {
    let progress = Progress::start(context.output, &format!("restoring {}", restore.subject));
    let (id, begun) = (restore.id.to_string(), Instant::now());
    let mut heard = begun;
    while restore.ended_at_ms.is_none() {
        progress.step(&restore.phase.to_string());
        if restore.progress.total > 0 {
            progress.bytes(restore.progress.done, restore.progress.total);
        }
        tokio::time::sleep((begun.elapsed() / 20).clamp(PAUSES.0, PAUSES.1)).await;
        match context.client.call(endpoint::GetBackupRestore.at((&restore.project, &id))).await {
            Ok(newer) => (restore, heard) = (newer, Instant::now()),
            // The restore continues while the node restarts.
            Err(error) if error.status().is_none_or(|it| it >= 500) && heard.elapsed() < SILENCE_MAX => {}
            Err(error) => return Err(error.into()),
        }
    }
    if restore.phase == RestorePhase::Complete {
        progress.finish(&format!("restored {}", restore.subject));
    }
    Ok(restore)
}

fn table(restores: &[BackupRestoreView]) -> String {
    let mut table = Table::new(&["ID", "BACKUP", "OF", "STATUS", "DOWNLOADED", "AGE", "PROBLEM"]);
    for restore in restores {
        let (done, total) = (show_bytes(restore.progress.done), show_bytes(restore.progress.total));
        table.row(vec![
            restore.id.to_string(),
            restore.backup.to_string(),
            restore.subject.to_string(),
            restore.phase.to_string(),
            if restore.ended_at_ms.is_some() { done } else { format!("{done} of {total}") },
            show_age(now_ms().saturating_sub(restore.created_at_ms)),
            restore.problem.clone().unwrap_or_default(),
        ]);
    }
    table.render()
}
