//! Removes the VMs, kept disks, volumes and images of trials.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_api::vm::VmView;

use super::name::{LABEL, WITNESS};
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
    let vms: Vec<_> = vms.iter().filter(|vm| goes(&vm.name, &vm.spec.labels, vm.created_at_ms)).collect();
    let mut results = futures::future::join_all(vms.iter().map(|vm| remove_vm(context, vm))).await;
    // A restore leaves the former disk of the witness as a kept disk, which has no labels.
    let trial_of = |vm: &str| Some(vm.strip_suffix(WITNESS)?.strip_suffix('-')?.to_owned());
    match client.call(endpoint::ListKeptDisks.at([project])).await {
        Ok(disks) => {
            for disk in disks.items.iter().filter(|disk| !disk.named) {
                if trial_of(&disk.vm_name).is_some_and(|trial| select(&trial, age(disk.kept_at_ms))) {
                    let id = disk.id.to_string();
                    results.push(unless_gone(client.call(endpoint::DeleteKeptDisk.at((project, &id))).await));
                }
            }
        }
        Err(error) if vms.iter().any(|vm| trial_of(&vm.name).is_some()) => results.push(Err(error.into())),
        // A short trial needs no right to kept disks.
        Err(_) => {}
    }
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

/// Removes a VM, and waits until it is gone.
pub async fn remove_vm(context: &Context, vm: &VmView) -> Result<(), CliError> {
    let id = vm.id.to_string();
    let request = endpoint::DeleteVm.at((&context.project, &id)).flag("force", true).flag("volumes", true);
    unless_gone(context.client.call(request).await)?;
    Ok(context.vm(&id).wait_gone(REMOVE_TIME).await?)
}

/// Two trials may remove the same leftovers at once.
fn unless_gone<T>(result: Result<T, ClientError>) -> Result<(), CliError> {
    match result {
        Err(error) if error.status() != Some(404) => Err(error.into()),
        _ => Ok(()),
    }
}
