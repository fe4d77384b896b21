//! Removes the VMs, volumes and images of trials.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::endpoint;

use super::name::LABEL;
use crate::error::CliError;
use crate::remote::context::Context;
use crate::units::now_ms;

/// Longest wait for the removal of a VM.
const REMOVE_TIME: Duration = Duration::from_secs(300);

/// Removes the objects that `select` chooses by the name of their trial and their age. Returns their number.
/// If one cannot be removed, the others are still tried.
pub async fn remove(context: &Context, select: &dyn Fn(&str, Duration) -> bool) -> Result<usize, CliError> {
    let Context { client, project, .. } = context;
    let age = |created_at_ms| Duration::from_millis(now_ms().saturating_sub(created_at_ms));
    // A user's fork of such a VM has the label too, but another name.
    let goes = |name: &str, labels: &BTreeMap<String, String>, created_at_ms| {
        labels.get(LABEL).is_some_and(|trial| name.starts_with(trial) && select(trial, age(created_at_ms)))
    };
    let vms = client.call(endpoint::ListVms.at([project])).await?.items;
    let vms = vms.iter().filter(|vm| goes(&vm.name, &vm.spec.labels, vm.created_at_ms)).map(async |vm| {
        let id = vm.id.to_string();
        unless_gone(
            client
                .call(endpoint::DeleteVm.at((project, &id)).flag("force", true).flag("volumes", true))
                .await,
        )?;
        context.vm(&id).wait_gone(REMOVE_TIME).await.map_err(CliError::from)
    });
    let mut results = futures::future::join_all(vms).await;
    for volume in client.call(endpoint::ListVolumes.at([project])).await?.items {
        if volume.labels.get(LABEL) == Some(&volume.name) && select(&volume.name, age(volume.created_at_ms)) {
            results.push(unless_gone(
                client.call(endpoint::DeleteVolume.at((project, &volume.name)).unread()).await,
            ));
        }
    }
    for image in client.list_images(project).await?.items {
        if select(&image.name, age(image.created_at_ms)) {
            results.push(unless_gone(client.delete_image(&image.project, &image.name).await));
        }
    }
    results.into_iter().try_fold(0, |count, result| result.map(|()| count + 1))
}

/// Two trials may remove the same leftovers at once.
fn unless_gone<T>(result: Result<T, ClientError>) -> Result<(), CliError> {
    match result {
        Err(error) if error.status() != Some(404) => Err(error.into()),
        _ => Ok(()),
    }
}
