//! `node losses` and `node rm --lost`.

use std::time::{Duration, Instant};

use blixard_api::backup::SubjectKind;
use blixard_api::endpoint;
use blixard_api::loss::{Fallback, Loss, LostNodeRemoval, RemoveLostNode};

use crate::error::{CliError, code};
use crate::output::progress::Progress;
use crate::output::results::list;
use crate::output::{Table, terminal};
use crate::remote::context::Context;
use crate::units::show_age;

/// Time between two looks at a removal.
const LOOK_PAUSE: Duration = Duration::from_millis(250);

/// Prints what the VMs and volumes of these nodes, or of all, would come back from.
pub async fn show(context: &Context, mut nodes: Vec<String>) -> Result<(), CliError> {
    if nodes.is_empty() {
        let all = context.client.call(endpoint::ListNodes.at([])).await?.items;
        nodes = all.into_iter().map(|node| node.name).collect();
    }
    let losses = losses(context, &nodes).await?;
    list(context.output, &losses, name, |_| table(&losses))
}

async fn losses(context: &Context, nodes: &[String]) -> Result<Vec<Loss>, CliError> {
    let mut all = Vec::new();
    for node in nodes {
        all.extend(context.client.call(endpoint::ListNodeLosses.at([node])).await?);
    }
    Ok(all)
}

/// Shows what comes back, asks once, and follows the removals.
pub async fn remove(
    context: &Context,
    nodes: &[String],
    (uses_backups, is_agreed): (bool, bool),
    timeout: Duration,
) -> Result<(), CliError> {
    let (client, output) = (&context.client, context.output);
    for node in nodes {
        let check = RemoveLostNode { dry_run: true, ..RemoveLostNode::default() };
        client.call(endpoint::RemoveLostNode.at([node]).json(&check)).await?;
    }
    let mut losses = losses(context, nodes).await?;
    for loss in losses.iter_mut().filter(|loss| loss.fallback == Fallback::Backup && !uses_backups) {
        loss.fallback = if loss.copy_node.is_some() { Fallback::Copy } else { Fallback::Nothing };
        (loss.age_ms, loss.note) = (None, Some("its backup is not restored".into()));
    }
    if !losses.is_empty() && !(output.quiet && is_agreed) {
        output.note(table(&losses).trim_end());
    }
    let count = |fallback| losses.iter().filter(|loss| loss.fallback == fallback).count();
    let question = format!(
        "VMs and volumes from backups: {1}. Removed with all their data: {2}. Is {0} switched off for good?",
        nodes.join(", and is "),
        count(Fallback::Backup),
        count(Fallback::Nothing)
    );
    if !is_agreed && !terminal::confirm(&question, "add --yes if you agree")? {
        return Err(failed(code::ERROR, "nothing was changed".into(), "repeat the command when you agree"));
    }
    for node in nodes {
        let with = |fallback| {
            losses.iter().filter(|it| it.node == *node && it.fallback == fallback).map(|it| it.id).collect()
        };
        let request = RemoveLostNode {
            restore: with(Fallback::Backup),
            give_up: with(Fallback::Nothing),
            dry_run: false,
        };
        client.call(endpoint::RemoveLostNode.at([node]).json(&request)).await?;
    }
    let begin = Instant::now();
    for node in nodes {
        let removal = follow(context, node, timeout.saturating_sub(begin.elapsed())).await?;
        removal.notes.iter().for_each(|note| output.note(&format!("Note: {note}")));
        let problems = removal.problems.join("; ");
        if !removal.removed {
            let next =
                "repair the cause and repeat the command; to give up, add --no-backups or remove the VM";
            return Err(failed(code::ERROR, format!("{node} is not removed: {problems}"), next));
        }
        output.line(node)?;
        if !problems.is_empty() {
            let message = format!("{node} is removed, but not everything is back: {problems}");
            return Err(failed(code::ERROR, message, "blixard backup restore BACKUP --skip-existing"));
        }
    }
    Ok(())
}

async fn follow(context: &Context, node: &str, timeout: Duration) -> Result<LostNodeRemoval, CliError> {
    let (progress, begin) = (Progress::start(context.output, &format!("removing {node}")), Instant::now());
    let mut shown = None;
    loop {
        let removal = context.client.call(endpoint::GetLostNodeRemoval.at([node])).await?;
        if removal.ended_at_ms.is_some() {
            return Ok(removal);
        }
        if let Some(what) = removal.waits_for.filter(|what| shown.as_ref() != Some(what)) {
            if !context.output.quiet {
                progress.note(&format!("waiting for {what}"));
            }
            shown = Some(what);
        }
        if begin.elapsed() > timeout {
            return Err(failed(
                code::TIMEOUT,
                format!("{node} is not removed yet"),
                "the cluster continues: blixard node ls",
            ));
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

fn failed(code: u8, message: String, suggestion: &str) -> CliError {
    CliError::Vm { message, suggestion: suggestion.into(), code }
}

fn name(loss: &Loss) -> String {
    loss.name.clone().unwrap_or_else(|| loss.id.to_string())
}

fn table(losses: &[Loss]) -> String {
    let mut table = Table::new(&["NODE", "KIND", "NAME", "COMES BACK FROM", "LOSES", "AUTOMATIC", "NOTE"]);
    for loss in losses {
        let age = loss.age_ms.map_or_else(
            || "unknown".to_owned(),
            |ms| match ms {
                0 => "nothing".to_owned(),
                ms => format!("the last {}", show_age(ms.next_multiple_of(1000))),
            },
        );
        let (source, loses) = match loss.fallback {
            Fallback::Copy => (format!("copy on {}", loss.copy_node.as_deref().unwrap_or("?")), age),
            Fallback::Backup => {
                (loss.backup.map_or_else(|| "backup".into(), |id| format!("backup {id}")), age)
            }
            Fallback::Storage => ("storage".into(), "nothing".into()),
            Fallback::Empty => ("empty disk".into(), "everything".into()),
            Fallback::Nothing => ("nothing".into(), "everything".into()),
            Fallback::Unknown(name) => (name.as_str().into(), age),
        };
        let kind = if loss.kind == SubjectKind::Vm { "vm" } else { "volume" };
        let automatic = if loss.automatic { "yes" } else { "no" };
        let note = loss.note.clone().unwrap_or_default();
        table.row(vec![loss.node.clone(), kind.into(), name(loss), source, loses, automatic.into(), note]);
    }
    table.render()
}
