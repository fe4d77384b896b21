//! `run --dry-run` and `run --explain`.

use blixard_api::placement::RankedNode;
use blixard_api::vm::CreateVm;

use crate::error::{CliError, code};
use crate::options::run::ExplainOptions;
use crate::remote::context::Context;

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
            for line in ranking(&view.ranking) {
                output.line(&line)?;
            }
        }
    }
    Ok(if view.node.is_some() { 0 } else { code::NO_CAPACITY })
}

/// The nodes as a table after an empty line; nothing if the caller may not see nodes.
fn ranking(nodes: &[RankedNode]) -> Vec<String> {
    let Some(width) = nodes.iter().map(|it| it.node.len().max("NODE".len())).max() else { return Vec::new() };
    let row = |node: &str, score: &str, cost: &str, refused_by: &str| {
        format!("{node:width$}  {score:>8}  {cost:>6}  {refused_by}").trim_end().to_owned()
    };
    let rows = nodes.iter().map(|it| {
        let score = it.score.map_or_else(|| "-".to_owned(), |score| score.to_string());
        row(&it.node, &score, &it.cost.to_string(), it.refused_by.as_deref().unwrap_or_default())
    });
    [String::new(), row("NODE", "SCORE", "COST", "REFUSED BY")].into_iter().chain(rows).collect()
}
