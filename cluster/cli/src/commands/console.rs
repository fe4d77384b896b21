//! `console`: connects this terminal to that of a VM's workload, or else to the serial console.

use std::io::IsTerminal;

use blixard_api::endpoint;
use tokio::sync::mpsc;

use crate::error::CliError;
use crate::local::signals::{ending, told_to_end};
use crate::output::terminal::RawMode;
use crate::remote::context::Context;
use crate::remote::own_streams::{Shown, send_input, send_typed};
use crate::remote::pump::{self, PumpError};
use crate::remote::{console, workload};

/// `console`.
pub async fn console(context: &Context, name: &str) -> Result<u8, CliError> {
    let view = async || context.client.call(endpoint::GetVm.at((&context.project, name))).await;
    let has_terminal = view().await.is_ok_and(|vm| vm.present_spec().process.terminal.is_some());
    // A user may have the right for the console only.
    let joined =
        if has_terminal { workload::join(context.vm(name), true).await.ok().flatten() } else { None };
    let (is_joined, stream) = match joined {
        Some(stream) => (true, stream),
        None => (false, context.client.console(&context.project, name).await?),
    };
    let terminal = std::io::stdin().is_terminal();
    if terminal && !context.output.quiet {
        context.output.note("Connected to the console; ctrl-p ctrl-q detaches, Enter may show a prompt.");
    }
    let raw = terminal.then(RawMode::enter).transpose()?;
    let ((send, mut frames), mut shown) = (mpsc::channel(1), Shown::new(true));
    let input = async { if terminal { send_typed(send).await } else { send_input(send, None).await } };
    let relayed = async {
        if is_joined {
            pump::relay(stream, &[], &mut frames, &mut shown).await.map(drop)
        } else {
            console::relay(stream, &mut frames, &mut shown).await
        }
    };
    let end = tokio::select! {
        end = relayed => Some(end),
        () = input => None,
        code = told_to_end(ending()), if terminal => return Ok(code),
    };
    drop(raw);
    if let Some(Err(PumpError::Output(error))) = end {
        return Err(CliError::Output(error));
    }
    if terminal && !context.output.quiet {
        context.output.note(match end {
            None => "\nDetached; the VM keeps running.",
            Some(_) if view().await.is_ok_and(|vm| vm.migration.is_some()) => {
                "\nSessions end when a VM moves to another node."
            }
            Some(_) => "\nThe VM closed its console.",
        });
    }
    Ok(0)
}
