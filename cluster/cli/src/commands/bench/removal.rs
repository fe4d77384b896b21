//! Removes the VMs, networks, images and kernels of runs.

use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::vm::VmView;
use blixard_workflow::error::unless;
use futures::StreamExt;

use super::name::{self, LABEL};
use crate::error::CliError;
use crate::output::progress::Progress;
use crate::remote::context::{Context, REQUESTS_AT_ONCE};

/// Longest wait for the removal of a VM. Thousands of others may be ahead of it.
const REMOVE_TIME: Duration = Duration::from_secs(900);

/// Removes what runs on this node have created, and returns the number of objects. The caller must hold the
/// lock of the node. If one object cannot be removed, the others are still tried.
pub async fn everything(context: &Context, node: u64, progress: &Progress) -> Result<usize, CliError> {
    let Context { client, project, .. } = context;
    let is_ours = |name: &str| name::is_of_node(name, node);
    let goes = |vm: &&VmView| {
        let run = vm.spec.labels.get(LABEL);
        vm.forked_from.is_none() && run.is_some_and(|run| is_ours(run) && name::is_of_vm(&vm.name, run))
    };
    let listed = client.call(endpoint::ListVms.at([project])).await?.items;
    let ids: Vec<String> = listed.iter().filter(goes).map(|vm| vm.id.to_string()).collect();
    let mut results =
        vec![vms(context, &ids, &|gone| progress.detail(&format!("{gone} of {} VMs", ids.len()))).await];
    let before = results.len();
    for network in client.call(endpoint::ListNetworks.at([project])).await?.items {
        if network.project == *project && is_ours(&network.name) {
            results
                .push(gone(client.call(endpoint::DeleteNetwork.at((project, &network.name)).unread()).await));
        }
    }
    for image in client.list_images(project).await?.items {
        if image.project == *project && is_ours(&image.name) {
            results.push(gone(client.delete_image(project, &image.name).await));
        }
    }
    for kernel in client.call(endpoint::ListKernels.at([])).await?.items {
        if is_ours(&kernel.name) {
            results.push(gone(client.call(endpoint::DeleteKernel.at([&kernel.name]).unread()).await));
        }
    }
    let count = ids.len() + results.len() - before;
    results.into_iter().collect::<Result<(), _>>().map(|()| count)
}

/// Removes VMs, and waits until nothing of them is left. `on_gone` gets the number of those that are gone.
pub async fn vms(context: &Context, ids: &[String], on_gone: &dyn Fn(usize)) -> Result<(), CliError> {
    // All requests come first, so that the node completes the removal even if this process is killed.
    let delete = async |id| {
        gone(
            context
                .client
                .call(endpoint::DeleteVm.at((&context.project, id)).flag("force", true).flag("volumes", true))
                .await,
        )
        .map(|()| id)
    };
    let requests = futures::stream::iter(ids).map(|id| delete(id.as_str()));
    let requested: Vec<_> = requests.buffer_unordered(REQUESTS_AT_ONCE).collect().await;
    let mut outcome = Ok(());
    for (done, id) in requested.into_iter().enumerate() {
        match id {
            // A host that cannot remove one VM would use up the whole time again for each other one.
            Ok(id) => context.vm(id).wait_gone(REMOVE_TIME).await?,
            Err(error) => outcome = outcome.and(Err(error)),
        }
        on_gone(done + 1);
    }
    outcome
}

fn gone<T>(result: Result<T, blixard_api::client::ClientError>) -> Result<(), CliError> {
    Ok(unless(404, result).map(drop)?)
}
