//! `node drain`.

use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::drain::DrainedVm;

use crate::error::CliError;
use crate::output::Table;
use crate::output::results::list;
use crate::remote::context::Context;
use crate::units::milliseconds;

/// Prints the plan, and changes nothing.
pub async fn show(context: &Context, nodes: &[String]) -> Result<(), CliError> {
    let plan = plan(context, nodes).await?;
    list(context.output, &plan, name, |_| table(&plan))
}

/// Drains the nodes. The plan goes to standard error, because scripts read the names of the nodes.
pub async fn begin(context: &Context, nodes: &[String], grace: Option<Duration>) -> Result<(), CliError> {
    let output = context.output;
    let plan = match plan(context, nodes).await {
        // An older node has no plans, and a policy may allow only the drain.
        Err(error) if matches!(error.status(), Some(403..=405)) => {
            for node in nodes {
                // No node must be drained without its plan because another name is misspelt.
                blixard_workflow::error::unless(403, context.client.node(node).await)?;
            }
            Vec::new()
        }
        plan => plan?,
    };
    if !plan.is_empty() && !output.quiet && !output.structured() {
        output.note(table(&plan).trim_end());
    }
    for name in nodes {
        let node = context.client.drain(name, grace.map(milliseconds)).await?;
        output.line(&node.name)?;
        if plan.is_empty() && !node.staying.is_empty() {
            output.note(&format!("Some VMs stay, such as {}", node.staying.join(", ")));
        }
    }
    Ok(())
}

async fn plan(context: &Context, nodes: &[String]) -> Result<Vec<DrainedVm>, ClientError> {
    let Some((first, others)) = nodes.split_first() else { return Ok(Vec::new()) };
    context.client.drain_plan(first, others).await
}

fn name(vm: &DrainedVm) -> String {
    vm.vm.clone().unwrap_or_else(|| "(hidden)".into())
}

fn table(plan: &[DrainedVm]) -> String {
    let mut table = Table::new(&["VM", "NODE", "PLAN"]);
    for vm in plan {
        let what = match &vm.target {
            Some(target) if vm.keeps_disk => format!("moves to {target} with its disk"),
            Some(target) => format!("moves to {target} with an empty disk"),
            None => format!("stays: {}", vm.reason.as_deref().unwrap_or_default()),
        };
        table.row(vec![name(vm), vm.node.clone(), what]);
    }
    table.render()
}
