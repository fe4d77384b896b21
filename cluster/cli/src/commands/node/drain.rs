//! `node drain`.

use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::drain::{DrainedVm, DrainedVolume};
use blixard_api::endpoint;

use super::departures::{self, Departure, status};
use crate::error::CliError;
use crate::output::Table;
use crate::output::results::list;
use crate::remote::context::Context;
use crate::units::{milliseconds, show_bytes};

/// Prints the plan, and changes nothing.
pub async fn show(context: &Context, nodes: &[String]) -> Result<(), CliError> {
    let plan = plan(context, nodes).await?;
    let volumes = volumes(context, nodes).await?;
    list(context.output, &plan, |vm| Departure::of_vm(vm).name, |_| table(&plan, &volumes))
}

/// Drains the nodes. The plan goes to standard error, because scripts read the names of the nodes. With
/// `wait`, it returns when nothing is left on them.
pub async fn begin(
    context: &Context,
    nodes: &[String],
    grace: Option<Duration>,
    wait: Option<Duration>,
) -> Result<(), CliError> {
    let output = context.output;
    if wait.is_some() {
        // No node must be drained if the command cannot wait for it.
        status(context, nodes).await?;
    }
    let plan = match plan(context, nodes).await {
        Err(error) if is_unavailable(&error) => {
            for node in nodes {
                // No node must be drained without its plan because another name is misspelt.
                blixard_workflow::error::unless(
                    403,
                    context.client.call(endpoint::GetNode.at([node])).await,
                )?;
            }
            Vec::new()
        }
        plan => plan?,
    };
    if !output.quiet && !output.structured() {
        show_plan(context, &plan, &volumes(context, nodes).await?);
    }
    for name in nodes {
        let node = context.client.drain(name, grace.map(milliseconds)).await?;
        output.line(&node.name)?;
        if plan.is_empty() && !node.staying.is_empty() {
            output.note(&format!("Some VMs stay, such as {}", node.staying.join(", ")));
        }
    }
    let Some(timeout) = wait else { return Ok(()) };
    departures::wait(context, nodes, timeout).await?;
    if !output.quiet {
        output.note(&format!(
            "No VM or volume is left on {0}. After the maintenance: blixard node uncordon {0}",
            nodes.join(" ")
        ));
        output.note(
            "A reboot of a drained host still ends the connections to its published ports, and the outbound \
             connections that VMs have opened there.",
        );
    }
    Ok(())
}

/// Prints a plan to standard error.
pub fn show_plan(context: &Context, vms: &[DrainedVm], volumes: &[DrainedVolume]) {
    if !vms.is_empty() || !volumes.is_empty() {
        context.output.note(table(vms, volumes).trim_end());
    }
}

/// Whether a policy allows only the drain itself, or a node is gone.
pub fn is_unavailable(error: &ClientError) -> bool {
    matches!(error.status(), Some(403 | 404))
}

async fn plan(context: &Context, nodes: &[String]) -> Result<Vec<DrainedVm>, ClientError> {
    let Some((first, others)) = nodes.split_first() else { return Ok(Vec::new()) };
    context.client.call(endpoint::GetDrainPlan.at([first]).query("with", others)).await
}

async fn volumes(context: &Context, nodes: &[String]) -> Result<Vec<DrainedVolume>, ClientError> {
    match status(context, nodes).await {
        Err(error) if is_unavailable(&error) => Ok(Vec::new()),
        status => Ok(status?.volumes),
    }
}

fn table(vms: &[DrainedVm], volumes: &[DrainedVolume]) -> String {
    let mut table = Table::new(&["VM", "NODE", "METHOD", "SIZE", "PLAN"]);
    for it in Departure::all(vms, volumes) {
        let method = it.method.map_or_else(|| "-".into(), |method| method.to_string());
        let size = it.size_bytes.map_or_else(|| "-".into(), show_bytes);
        table.row(vec![it.name, it.node, method, size, it.plan]);
    }
    table.render()
}
