//! `cluster rebalance`.

use blixard_api::endpoint;
use blixard_api::moves::{Migrate, MoveSubject};
use blixard_api::rebalance::ProposedMove;
use futures::StreamExt;

use crate::error::{CliError, code};
use crate::output::Table;
use crate::output::results::{list, report_errors};
use crate::remote::context::Context;
use crate::remote::moves::{follow, request};
use crate::units::show_bytes;

/// Most moves at a time. They share the network with the guests.
const AT_ONCE: usize = 3;

/// Prints the proposed moves, and with `apply` makes them. Returns the exit code of the first that fails.
pub async fn rebalance(context: &Context, apply: bool) -> Result<u8, CliError> {
    let plan = context.client.call(endpoint::GetRebalancePlan.at([])).await?;
    list(context.output, &plan, name, |_| table(&plan))?;
    if plan.is_empty() {
        context.note("No move would make the load more even.");
    } else if !apply {
        context.note("Nothing was changed. To make these moves: blixard cluster rebalance --apply");
    }
    if !apply {
        return Ok(0);
    }
    let moves = futures::stream::iter(&plan).map(async |it| (it, make(context, it).await));
    let mut results = Vec::new();
    for (proposed, result) in moves.buffer_unordered(AT_ONCE).collect::<Vec<_>>().await {
        results.push(match result {
            // It may have needed the room of a VM that had not left yet.
            Err(error) if error.code() == code::NO_CAPACITY => make(context, proposed).await,
            result => result,
        });
    }
    Ok(report_errors(context.output, results).1)
}

async fn make(context: &Context, proposed: &ProposedMove) -> Result<(), CliError> {
    let ProposedMove { from, to, .. } = proposed;
    let (Some(project), Some(own_name)) = (&proposed.project, &proposed.name) else {
        return Err(CliError::Vm {
            message: format!("cannot move a VM or volume from {from} to {to}: you may not read it"),
            suggestion: "use a token with rights in all projects".into(),
            code: code::DENIED,
        });
    };
    let wanted = Migrate { rebalances: true, ..request(Some(to))? };
    let begun = context.client.migrate(project, (proposed.subject, own_name), &wanted).await?;
    follow(context, begun, None).await?;
    context.note(&format!("Moved {} from {from} to {to}.", name(proposed)));
    Ok(())
}

fn name(proposed: &ProposedMove) -> String {
    let kind = if proposed.subject == MoveSubject::Volume { "volume " } else { "" };
    match (&proposed.project, &proposed.name) {
        (Some(project), Some(name)) => format!("{kind}{project}/{name}"),
        _ => format!("{kind}(hidden)"),
    }
}

fn table(plan: &[ProposedMove]) -> String {
    let mut table = Table::new(&["VM", "FROM", "TO", "METHOD", "SIZE"]);
    for it in plan {
        table.row(vec![
            name(it),
            it.from.clone(),
            it.to.clone(),
            it.method.to_string(),
            show_bytes(it.size_bytes),
        ]);
    }
    table.render()
}
