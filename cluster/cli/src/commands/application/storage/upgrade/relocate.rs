//! Moves the data of a VM from its own disk to volumes. The VM boots with its old disk and image, and its
//! init fills the new mounts from what they hide. Every start does that until it is complete, so no workload
//! sees a part of its data. The disk keeps the originals.

use blixard_api::ApiError;
use blixard_api::application_spec::{DATA, DATA_APART, VolumeSpec};
use blixard_api::attachments::Mount;
use blixard_api::endpoint;
use blixard_api::vm::{NO_DISK, VmView};
use blixard_manifest::local::folder::Folder;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::exit::runs;
use blixard_workflow::plan::root::has_data_apart;
use serde_json::json;

use super::relocation::Relocation;
use crate::commands::application::storage::guest;
use crate::error::CliError;
use crate::remote::context::{Context, new_id};

/// Whether the move of a VM's data has begun, and is not known to be complete.
pub fn is_under_way(vm: &VmView) -> bool {
    !has_data_apart(vm) && vm.attachments.mounts.iter().any(|mount| mount.fill_from.is_some())
}

pub async fn carry_out(context: &Context, wanted: &Wanted, one: &Relocation<'_>) -> Result<(), CliError> {
    let vm = one.vm;
    if one.mounts.is_empty() && !is_under_way(vm) {
        return record(context, vm).await;
    }
    context.note(&format!("Moving the data of {} from its disk to volumes.", vm.name));
    let mut mounts = vm.attachments.mounts.clone();
    for mount in &one.mounts {
        let plain = VolumeSpec { name: mount.volume.clone(), ..VolumeSpec::default() };
        let volume = wanted.volumes.iter().find(|volume| volume.name == mount.volume).unwrap_or(&plain);
        guest::provide(context, &volume.request(new_id()?, &wanted.name), vm.spec.disk_mib).await?;
        let digest = mount.digest.clone().filter(|_| !one.originals.is_empty());
        mounts.push(Mount { digest, fill_from: Some(mount.path.clone()), ..mount.clone() });
    }
    guest::stop(context, vm).await?;
    // With the name of its kernel, the VM gets the newest import of it.
    let patch = json!({ "spec": { "kernel": vm.spec.kernel }, "attachments": { "mounts": mounts } });
    let moved = match guest::update(context, vm, patch).await {
        Ok(changed) => finish(context, &changed, &one.originals).await,
        Err(error) => Err(error),
    };
    if moved.is_err() && !is_under_way(vm) && undo(context, one).await.is_ok_and(|is_undone| is_undone) {
        context.note(&format!("{} keeps its data on its own disk.", vm.name));
    }
    // The rollout may leave this service out, or fail before it.
    let started = if runs(vm) && !vm.rescue { guest::start(context, vm).await } else { Ok(()) };
    moved.and(started)
}

/// Nodes of the last release send only the sentence.
fn lacks_disk(error: &ApiError) -> bool {
    error.details.iter().any(|detail| detail.code == NO_DISK) || error.message.ends_with("nothing to rescue")
}

/// Completes the move of a stopped VM. Its volumes learn of the `originals`, so that later edits arrive.
pub async fn finish(context: &Context, vm: &VmView, originals: &[Folder]) -> Result<(), CliError> {
    match guest::fill(context, vm, originals).await {
        Err(error) if lacks_disk(&error.to_api()) => {}
        filled => filled?,
    }
    record(context, vm).await
}

/// The mounts keep `fill_from`. Without it, init would conclude that the client has no files for them.
async fn record(context: &Context, vm: &VmView) -> Result<(), CliError> {
    // The disk may also have folders that the file no longer names, so it is kept.
    let labels = json!({ DATA_APART: "true", DATA: "folder" });
    guest::update(context, vm, json!({ "spec": { "labels": labels } })).await.map(drop)
}

/// Takes the new mounts away and deletes their incomplete copies, unless a workload may have used them.
async fn undo(context: &Context, Relocation { vm, mounts, .. }: &Relocation<'_>) -> Result<bool, CliError> {
    guest::stop(context, vm).await?;
    let now = context.client.call(endpoint::GetVm.at((&context.project, &vm.id.to_string()))).await?;
    if !is_under_way(&now) || now.start > vm.start + 1 {
        return Ok(false);
    }
    guest::update(context, vm, json!({ "attachments": { "mounts": vm.attachments.mounts } })).await?;
    for mount in mounts {
        // This is refused if another VM has moved its data there.
        context.client.call(endpoint::DeleteVolume.at((&context.project, &mount.volume)).unread()).await.ok();
    }
    Ok(true)
}
