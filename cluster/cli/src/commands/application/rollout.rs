//! `rollout`: what the cluster does with an application.

use std::time::Duration;

use blixard_api::endpoint;
use blixard_workflow::revision;
use clap::Subcommand;

use crate::error::{CliError, code};
use crate::remote::context::Context;
use crate::rollout::follow::follow;
use crate::rollout::known::check;
use crate::units;

/// `rollout …`
#[derive(Debug, Subcommand)]
pub enum RolloutCommand {
    /// Print the steps of the newest change of an application, and wait for its end
    ///
    /// The exit code is that of the change. The command also fails if the cluster cannot replace a lost
    /// replica, or if the state of a VM is unknown.
    Status {
        /// Longest time to wait [default: 0, which is no limit]
        #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
        timeout: Option<Duration>,
        /// Name of the application, which its VMs have in the label blixard.app
        #[arg(value_name = "APPLICATION")]
        name: String,
    },
}

/// `rollout`.
pub async fn rollout(context: &Context, command: RolloutCommand) -> Result<u8, CliError> {
    let RolloutCommand::Status { timeout, name } = command;
    let timeout = timeout.filter(|time| !time.is_zero());
    let known = context.client.call(endpoint::GetApplication.at((&context.project, &name))).await?;
    let complete = format!("The rollout of {name} is complete.");
    if known.rollout.is_none() && revision::is_complete(&known) {
        // The cluster has only its revision.
        check(context, &name, timeout, |_| true).await?;
        context.note(&complete);
        return Ok(0);
    }
    let mut rollout = context.client.rollout(&context.project, &name, 0, None).await?;
    let repair_error = rollout.repair_error.take();
    let followed =
        tokio::time::timeout(timeout.unwrap_or(Duration::MAX), follow(context, &name, rollout, None));
    followed.await.map_err(|_| CliError::Vm {
        message: format!("the rollout of {name:?} has not ended yet"),
        suggestion: "a longer --timeout".into(),
        code: code::TIMEOUT,
    })??;
    if let Some(mut error) = repair_error {
        error.body.message.insert_str(0, "a lost replica cannot be replaced: ");
        return Err(error.into());
    }
    check(context, &name, timeout, |_| true).await?;
    context.note(&complete);
    Ok(0)
}
