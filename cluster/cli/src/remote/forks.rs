//! Creates forks on other nodes than that of their parent.
//!
//! Such a fork is created suspended, moved, and started.

use blixard_api::endpoint;
use blixard_api::vm::{ForkVm, VmView};
use futures::StreamExt;

use super::context::{Context, REQUESTS_AT_ONCE};
use super::moves::{self, move_vm};
use crate::error::CliError;

/// The result of each request.
pub type Made = Vec<Result<VmView, CliError>>;

/// Creates forks on the node of their parent. Nothing more is requested if the first one is refused, so that
/// the error is printed only once.
pub async fn beside(context: &Context, parent: &str, requests: &[ForkVm]) -> Made {
    let ask = async |request: &ForkVm| {
        Ok(context.client.call(endpoint::ForkVm.at((&context.project, parent)).json(request)).await?)
    };
    let Some((first, others)) = requests.split_first() else { return Vec::new() };
    // The others name its VM in `with`, so that VM must exist.
    let mut made = vec![ask(first).await];
    if made.iter().all(Result::is_ok) {
        made.extend(
            futures::stream::iter(others).map(ask).buffered(REQUESTS_AT_ONCE).collect::<Made>().await,
        );
    }
    made
}

/// Creates forks on this node. Only the first one moves, and the others are forked from it there.
pub async fn on_node(
    context: &Context,
    parent: &str,
    requests: &[ForkVm],
    node: &str,
) -> Result<Made, CliError> {
    if context.client.call(endpoint::GetVm.at((&context.project, parent))).await?.node.as_deref()
        == Some(node)
    {
        return Ok(beside(context, parent, requests).await);
    }
    let Some((first, others)) = requests.split_first() else { return Ok(Vec::new()) };
    let id = suspended(context, parent, first).await?;
    arrive(context, &id, Some(node)).await?;
    let others = beside(context, &id, others).await;
    let first = if first.suspended {
        context.client.call(endpoint::GetVm.at((&context.project, &id))).await
    } else {
        context.client.call(endpoint::StartVm.at((&context.project, &id))).await
    };
    Ok(std::iter::once(first.map_err(CliError::from)).chain(others).collect())
}

/// Creates the forks on other nodes for which `made` shows that the node of their parent has no room.
pub async fn spill(context: &Context, parent: &str, requests: &[ForkVm], made: Made) -> Made {
    let is_full =
        |at: &usize| matches!(made.get(*at), Some(Err(CliError::Client(it))) if it.status() == Some(507));
    let left: Vec<usize> = if is_full(&0) {
        (0..requests.len()).collect()
    } else {
        (0..requests.len()).filter(is_full).collect()
    };
    let mut left = left.into_iter().filter_map(|at| Some((at, requests.get(at)?)));
    let Some((seed_at, seed)) = left.next().filter(|(_, seed)| !seed.suspended) else { return made };
    // If the parent could move, another node has room for a fork, and the user may move VMs.
    let Ok(probe) = moves::request(None) else { return made };
    if context
        .client
        .call(endpoint::MigrateVm.at((&context.project, parent)).dry_run().json(&probe))
        .await
        .is_err()
    {
        return made;
    }
    // This fork keeps the common snapshot on the node, so it moves last.
    let Ok(seed) = suspended(context, parent, seed).await else { return made };
    let mut made: std::collections::BTreeMap<usize, _> = made.into_iter().enumerate().collect();
    for (at, request) in left {
        let result = run_elsewhere(context, &seed, request).await;
        let has_failed = result.is_err();
        made.insert(at, result);
        if has_failed {
            break;
        }
    }
    made.insert(seed_at, start_elsewhere(context, &seed).await);
    made.into_values().collect()
}

/// Creates a fork on another node, and waits until it runs. Its parent cannot move before that.
async fn run_elsewhere(context: &Context, parent: &str, request: &ForkVm) -> Result<VmView, CliError> {
    let id = suspended(context, parent, request).await?;
    start_elsewhere(context, &id).await?;
    Ok(context.vm(&id).wait_ready(None, &()).await?)
}

/// Creates a suspended fork, and returns its id.
async fn suspended(context: &Context, parent: &str, request: &ForkVm) -> Result<String, CliError> {
    let request = ForkVm { suspended: true, ..request.clone() };
    let id = context
        .client
        .call(endpoint::ForkVm.at((&context.project, parent)).json(&request))
        .await?
        .id
        .to_string();
    match context.vm(&id).wait_ready(None, &()).await {
        Ok(_) => Ok(id),
        Err(error) => Err(discard(context, &id, error.into()).await),
    }
}

async fn arrive(context: &Context, id: &str, node: Option<&str>) -> Result<(), CliError> {
    match move_vm(context, id, node).await {
        Ok(_) => Ok(()),
        Err(error) => Err(discard(context, id, error).await),
    }
}

async fn start_elsewhere(context: &Context, id: &str) -> Result<VmView, CliError> {
    arrive(context, id, None).await?;
    match context.client.call(endpoint::StartVm.at((&context.project, id))).await {
        Ok(view) => Ok(view),
        Err(error) if error.status() == Some(507) => Err(discard(context, id, error.into()).await),
        Err(error) => Err(error.into()),
    }
}

/// Removes a fork that this command has created and that has never run. Returns the error that caused this.
async fn discard(context: &Context, id: &str, error: CliError) -> CliError {
    if context.client.call(endpoint::DeleteVm.at((&context.project, id)).flag("volumes", true)).await.is_err()
    {
        context.note(&format!("The suspended fork {id} is left: blixard rm -p {} {id}", context.project));
    }
    error
}
