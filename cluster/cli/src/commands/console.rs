//! `console`: connects this terminal to the serial console of a VM.

use std::io::IsTerminal;

use blixard_api::endpoint;

use crate::error::CliError;
use crate::local::signals::{ending, told_to_end};
use crate::output::terminal::RawMode;
use crate::remote::console::{ConsoleEnd, attach};
use crate::remote::context::Context;

/// `console`.
pub async fn console(context: &Context, name: &str) -> Result<u8, CliError> {
    let stream = context.client.console(&context.project, name).await?;
    let terminal = std::io::stdin().is_terminal();
    if terminal && !context.output.quiet {
        context.output.note("Connected to the console; ctrl-p ctrl-q detaches, Enter may show a prompt.");
    }
    let raw = terminal.then(RawMode::enter).transpose()?;
    let end = tokio::select! {
        end = attach(stream, terminal) => end,
        code = told_to_end(ending()), if terminal => return Ok(code),
    };
    drop(raw);
    let end = end?;
    if terminal && !context.output.quiet {
        let is_moving = async || {
            context
                .client
                .call(endpoint::GetVm.at((&context.project, name)))
                .await
                .is_ok_and(|vm| vm.migration.is_some())
        };
        context.output.note(match end {
            ConsoleEnd::Closed if is_moving().await => "\nSessions end when a VM moves to another node.",
            ConsoleEnd::Closed => "\nThe VM closed its console.",
            ConsoleEnd::Detached => "\nDetached; the VM keeps running.",
        });
    }
    Ok(0)
}
