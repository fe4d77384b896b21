//! `run --dry-run` and `run --explain`.

use blixard_api::vm::CreateVm;
use clap::Args;

use crate::error::{CliError, code};
use crate::remote::context::Context;

/// Options of `run` that start nothing.
#[derive(Debug, Args)]
#[command(next_help_heading = "Placement and restarts")]
pub struct ExplainOptions {
    /// Only print the node on which the VM would be placed
    ///
    /// The exit code is 5 if there is none.
    #[arg(long)]
    pub dry_run: bool,
    /// Print how many nodes each constraint rules out; starts nothing
    ///
    /// It also prints the node, and has the same exit code as --dry-run.
    #[arg(long)]
    pub explain: bool,
}

/// Prints on which node a VM would be placed; with `--explain` also why other nodes are ruled out.
pub async fn explain(
    context: &Context,
    request: &CreateVm,
    options: &ExplainOptions,
) -> Result<u8, CliError> {
    let view = context.client.explain_vm(&context.project, request).await?;
    let output = context.output;
    if output.structured() {
        output.value(&view)?;
    } else {
        match &view.node {
            Some(node) if view.victims.is_empty() => output.line(node)?,
            Some(node) => {
                output.line(&format!("{node}, once these are stopped: {}", view.victims.join(", ")))?
            }
            None => output.line("no node")?,
        }
        if options.explain {
            output.line(&format!("{} of {} nodes are possible", view.possible, view.nodes))?;
            for by in &view.refused {
                output.line(&format!("{:>6} refused by: {}", by.nodes, by.constraint))?;
            }
        }
    }
    Ok(if view.node.is_some() { 0 } else { code::NO_CAPACITY })
}
