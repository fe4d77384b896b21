//! `cluster restore`: shows and ends the state of a cluster that was restored.

use blixard_api::endpoint;
use blixard_api::restore::{FinishRestore, RestoreStatus};
use clap::{Args, Subcommand};

use super::difference::describe;
use super::restore_from::{FromOptions, restore_from};
use crate::error::CliError;
use crate::output::printable;
use crate::remote::context::Context;

/// `cluster restore …`
#[derive(Debug, Subcommand)]
pub enum RestoreCommand {
    /// Restore a cluster with its VMs and volumes from a target into this empty one
    ///
    /// Let all hosts join first. Each VM and volume returns from its newest backup, and those without one are
    /// listed. After Ctrl-C the restore continues. Repeat the command to try again what has failed.
    From(Box<FromOptions>),
    /// List how the hosts differ from the restored state, and what to do
    Status,
    /// End the restored state, so that schedules, failover and other automatic work continue
    ///
    /// After `from`, it starts the VMs that ran, so the old hosts must be off. It is refused while `status`
    /// lists a decision that no option covers.
    Finish(FinishOptions),
}

/// `cluster restore finish`
#[derive(Debug, Args)]
pub struct FinishOptions {
    /// Do not wait for this host; its disposable VMs may start elsewhere with empty disks
    #[arg(long, value_name = "NODE")]
    without: Vec<String>,
    /// Remove the records of VMs and volumes that their hosts no longer have; kept disks stay
    #[arg(long)]
    forget_missing: bool,
    /// Leave the VMs that could not be adopted completely as they are, and allow their starts
    #[arg(long)]
    accept_vms: bool,
    /// Send running guests the restored values of their secrets
    #[arg(long)]
    old_secrets: bool,
    /// Delete newer images and kernels that no VM or kept disk needs
    #[arg(long)]
    delete_images: bool,
    /// Keep the services that may have been removed since the backup, with their ports
    #[arg(long)]
    keep_services: bool,
}

/// `cluster restore`.
pub async fn restore(context: &Context, command: RestoreCommand) -> Result<u8, CliError> {
    let status = match command {
        RestoreCommand::From(options) => return restore_from(context, *options).await,
        RestoreCommand::Status => context.client.call(endpoint::GetRestore.at([])).await?,
        RestoreCommand::Finish(options) => {
            let FinishOptions {
                without,
                forget_missing,
                accept_vms,
                old_secrets,
                delete_images,
                keep_services,
            } = options;
            let options = FinishRestore {
                without,
                forget_missing,
                accept_vms,
                old_secrets,
                delete_images,
                keep_services,
            };
            context.client.call(endpoint::FinishRestore.at([]).json(&options)).await?
        }
    };
    if context.output.structured() {
        context.output.value(&status)?;
    } else {
        lines(&status).iter().try_for_each(|line| context.output.line(&printable(line)))?;
    }
    Ok(0)
}

fn lines(status: &RestoreStatus) -> Vec<String> {
    let summary = match status.restored_at_ms {
        None => "The cluster is not in the restored state.",
        Some(_) if status.paused => "The cluster was restored. Schedules, failover and cleanups are paused.",
        Some(_) if status.unfinished => "A host has answered after the restore. Cleanups are paused.",
        Some(_) => "The restore is finished.",
    };
    let differences = |are_open: bool| -> Vec<String> {
        status.differences.iter().filter(|it| it.needs.is_some() == are_open).flat_map(describe).collect()
    };
    let suspended = status.tokens.iter().filter(|token| token.suspended);
    let finish = status.unfinished.then(|| "  blixard cluster restore finish".to_owned());
    let mut lines = vec![summary.to_owned()];
    for (title, part) in [
        ("Differences:", differences(false)),
        ("Hosts not heard from:", status.unheard_hosts.iter().flat_map(describe).collect()),
        ("Open decisions:", differences(true)),
        (
            "These tokens are suspended. Resume those that were not revoked after the backup:",
            suspended.map(|token| format!("  blixard token resume {}", token.name)).collect(),
        ),
        ("When all is right:", finish.into_iter().collect()),
    ] {
        if !part.is_empty() {
            lines.extend([String::new(), title.to_owned()].into_iter().chain(part));
        }
    }
    lines
}
