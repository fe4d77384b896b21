//! `backup target` and `backup key`: where backups are stored, and the key that opens them.

use blixard_api::backup::{BackupTargetView, PutBackupTarget};
use blixard_api::endpoint;
use clap::Subcommand;

use crate::error::CliError;
use crate::options::backup_place::PlaceOptions;
use crate::output::results::{change_each, created, list};
use crate::output::{Table, printable};
use crate::remote::context::Context;
use crate::units::{now_ms, show_age};

/// `backup target …`
#[derive(Debug, Subcommand)]
pub enum TargetCommand {
    /// Add a folder or an S3 bucket as a target, or change its credentials
    ///
    /// The node checks that it can use the place, and lists the backups that are there already.
    Add {
        /// Name
        name: String,
        #[command(flatten)]
        place: Box<PlaceOptions>,
        /// Use this target when a command names none; the first target is the default anyway
        #[arg(long)]
        default: bool,
        /// Only list, verify and restore its backups, and never write to it
        #[arg(long, conflicts_with = "default")]
        read_only: bool,
    },
    /// List targets
    #[command(visible_alias = "list")]
    Ls,
    /// List the backups of targets again, and begin the daily check and prune now
    Sync {
        /// Names
        #[arg(required = true, value_name = "TARGET")]
        names: Vec<String>,
    },
    /// Forget targets and their backups; the data stays in the folder or the bucket
    #[command(visible_alias = "remove")]
    Rm {
        /// Names
        #[arg(required = true, value_name = "TARGET")]
        names: Vec<String>,
    },
}

pub async fn run(context: &Context, command: TargetCommand) -> Result<u8, CliError> {
    let (client, output) = (&context.client, context.output);
    match command {
        TargetCommand::Add { name, place, default, read_only } => {
            let view = client
                .call(endpoint::PutBackupTarget.at([&name]).json(&PutBackupTarget {
                    default,
                    read_only,
                    ..place.request()?
                }))
                .await?;
            if let Some(count @ 1..) = view.backups {
                context.note(&format!("Backups in this target: {count}"));
            }
            note_problem(context, &view);
            if place.key_file.is_none() && !view.read_only {
                context.note(
                    "Keep the output of `blixard backup key` outside the cluster. If the hosts are lost, only \
                     this key opens the backups.",
                );
            }
            created(output, &view, &view.name)
        }
        TargetCommand::Ls => {
            let targets = client.call(endpoint::ListBackupTargets.at([])).await?.items;
            list(output, &targets, |target| target.name.clone(), |_| table(&targets, now_ms()))?;
            targets.iter().for_each(|target| note_problem(context, target));
            Ok(0)
        }
        TargetCommand::Sync { names } => {
            let sync = async |name: String| {
                let view = client.call(endpoint::SyncBackupTarget.at([&name])).await?;
                note_problem(context, &view);
                Ok(view.name)
            };
            change_each(output, &names, sync).await
        }
        TargetCommand::Rm { names } => {
            let remove = async |name: String| {
                client.call(endpoint::DeleteBackupTarget.at([&name])).await?;
                Ok(name)
            };
            change_each(output, &names, remove).await
        }
    }
}

/// `backup key`. Standard output has only the key, so that it can be the file of `--key-file`.
pub async fn key(context: &Context) -> Result<u8, CliError> {
    let keys = context.client.call(endpoint::ReadRecoveryKey.at([])).await?;
    if !context.output.structured() {
        for (target, key) in &keys.other_keys {
            // `--quiet` does not hide this, because the other key is needed to restore.
            context.output.note(&printable(&format!("The target {target} has another key: {key}")));
        }
    }
    created(context.output, &keys, &keys.key)
}

fn note_problem(context: &Context, target: &BackupTargetView) {
    if let Some(problem) = &target.problem {
        context.note(&format!("{}: {problem}", target.name));
    }
}

fn table(targets: &[BackupTargetView], now_ms: u64) -> String {
    let mut table = Table::new(&["NAME", "DEFAULT", "PLACE", "BACKUPS", "CHECKED"]);
    for target in targets {
        table.row(vec![
            target.name.clone(),
            match (target.default, target.read_only) {
                (true, _) => "yes",
                (_, true) => "no (read-only)",
                _ => "no",
            }
            .into(),
            target.place.as_ref().map(ToString::to_string).unwrap_or_default(),
            target.backups.map(|count| count.to_string()).unwrap_or_default(),
            target.checked_at_ms.map(|at_ms| show_age(now_ms.saturating_sub(at_ms))).unwrap_or_default(),
        ]);
    }
    table.render()
}
