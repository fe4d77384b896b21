//! Requests the forks of one command. For a node that the user names, a fork is created suspended, moved,
//! and started.

use blixard_api::endpoint;
use blixard_api::vm::{ForkVm, StartVm, VmView};
use futures::StreamExt;

use super::context::{Context, REQUESTS_AT_ONCE};
use super::moves::move_vm;
use crate::error::CliError;

/// The result of each request.
pub type Made = Vec<Result<VmView, CliError>>;

/// Creates forks. Nothing more is requested if the first one is refused, so that the error is printed only
/// once.
pub async fn create(context: &Context, parent: &str, requests: &[ForkVm]) -> Made {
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
    let requests: Vec<ForkVm> = requests.iter().map(|it| ForkVm { stay: true, ..it.clone() }).collect();
    if context.client.call(endpoint::GetVm.at((&context.project, parent))).await?.node.as_deref()
        == Some(node)
    {
        return Ok(create(context, parent, &requests).await);
    }
    let Some((first, others)) = requests.split_first() else { return Ok(Vec::new()) };
    let id = suspended(context, parent, first).await?;
    if let Err(error) = move_vm(context, &id, node).await {
        return Err(discard(context, &id, error).await);
    }
    let others = create(context, &id, others).await;
    let first = if first.suspended {
        context.client.call(endpoint::GetVm.at((&context.project, &id))).await
    } else {
        let here = StartVm { stay: true, ..StartVm::default() };
        context.client.call(endpoint::StartVm.at((&context.project, &id)).json(&here)).await
    };
    Ok(std::iter::once(first.map_err(CliError::from)).chain(others).collect())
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

/// Removes a fork that this command has created and that has never run. Returns the error that caused this.
async fn discard(context: &Context, id: &str, error: CliError) -> CliError {
    if context.client.call(endpoint::DeleteVm.at((&context.project, id)).flag("volumes", true)).await.is_err()
    {
        context.note(&format!("The suspended fork {id} is left: blixard rm -p {} {id}", context.project));
    }
    error
}
