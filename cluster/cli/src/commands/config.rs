//! `config`: the settings of the node that gets the request.

use blixard_api::endpoint;
use clap::Subcommand;

use crate::error::{CliError, code};
use crate::output::printable;
use crate::remote::context::Context;

/// `config …`
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Let the node read its settings again, and apply those that need no restart
    Reload,
}

/// `config`.
pub async fn config(context: &Context, command: &ConfigCommand) -> Result<u8, CliError> {
    let ConfigCommand::Reload = command;
    let (reloaded, output) = (context.client.call(endpoint::ReloadSettings.at([])).await?, context.output);
    if output.structured() {
        output.value(&reloaded)?;
    } else {
        for setting in &reloaded.applied {
            output.line(&printable(&format!("{setting}: applied")))?;
        }
        for refused in &reloaded.refused {
            output.line(&printable(&format!("{}: not applied: it {}", refused.setting, refused.reason)))?;
        }
        if !reloaded.refused.is_empty() {
            output.note("VMs keep running during a restart: sudo systemctl restart blixard-node");
        } else if reloaded.applied.is_empty() {
            output.note(&printable(&format!("the settings of node {} have not changed", reloaded.node)));
        }
    }
    Ok(if reloaded.refused.is_empty() { 0 } else { code::CONFLICT })
}
