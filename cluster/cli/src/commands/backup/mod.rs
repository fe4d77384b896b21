//! `backup`: copies of VMs and volumes in a folder or a bucket.

mod follow;
mod list;
mod restore;
mod subject;
mod target;

use blixard_api::endpoint;
use clap::Subcommand;

use crate::error::CliError;
use crate::output::results::inspect_each;
use crate::remote::context::Context;

/// `backup …`
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up a VM, a volume, an application or the project, and print the id of the backup
    ///
    /// VMs keep running. After Ctrl-C the backup continues in the cluster.
    Create(follow::CreateOptions),
    /// List the backups of the project, the oldest first
    #[command(visible_alias = "list")]
    Ls(list::ListOptions),
    /// Show all details of backups as a JSON array
    Inspect {
        /// Ids, or their last 4 or more characters
        #[arg(required = true, value_name = "BACKUP", value_parser = parse_id)]
        ids: Vec<String>,
    },
    /// Read all data of a backup from its target, and check it
    Verify {
        /// Id, or its last 4 or more characters
        #[arg(value_name = "BACKUP", value_parser = parse_id)]
        id: String,
        #[command(flatten)]
        wait: follow::Detach,
    },
    #[command(flatten)]
    Restore(restore::RestoreCommand),
    /// Delete backups from their targets, also those that are running
    #[command(visible_alias = "remove")]
    Rm {
        /// Ids, or their last 4 or more characters
        #[arg(required = true, value_name = "BACKUP", value_parser = parse_id)]
        ids: Vec<String>,
        #[command(flatten)]
        wait: follow::Detach,
    },
    /// Folders and S3 buckets that store backups: add, list, sync, remove
    #[command(subcommand)]
    Target(target::TargetCommand),
    /// Print the recovery key, which opens the backups without this cluster
    Key,
}

/// Other commands of `backup` take a subject, which the node would not recognise as the mistake here.
fn parse_id(text: &str) -> Result<String, &'static str> {
    let is_id = text.len() >= 4 && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_id
        .then(|| text.to_owned())
        .ok_or("this takes an id from `blixard backup ls`, or its last 4 or more characters")
}

/// `backup`.
pub async fn backup(context: &Context, command: BackupCommand) -> Result<u8, CliError> {
    match command {
        BackupCommand::Create(options) => follow::create(context, options).await,
        BackupCommand::Ls(options) => list::run(context, &options).await,
        BackupCommand::Inspect { ids } => {
            let get = async |id: String| {
                Ok(context.client.call(endpoint::GetBackup.at((&context.project, &id))).await?)
            };
            inspect_each(context.output, &ids, get).await
        }
        BackupCommand::Verify { id, wait } => follow::verify(context, &id, &wait).await,
        BackupCommand::Restore(command) => restore::run(context, command).await,
        BackupCommand::Rm { ids, wait } => follow::remove(context, &ids, &wait).await,
        BackupCommand::Target(command) => target::run(context, command).await,
        BackupCommand::Key => target::key(context).await,
    }
}
