//! Tells users how they get the data of removed VMs back.

use std::collections::HashMap;

use blixard_api::removal::KeepDisk;
use blixard_api::rollout::{StepResult, StepView};
use blixard_api::storage::disk_name;
use blixard_api::volume::NamedVolume;

use crate::remote::context::Context;
use crate::remote::volumes;

/// Prints the disks that these steps have left. A VM that has never run leaves none.
pub async fn report_disks(context: &Context, steps: &[StepView]) {
    // The rollout itself deletes the others.
    let keeps = |step: &&StepView| step.keep_disk.as_deref() == Some(KeepDisk::Stays.word());
    if !steps.iter().any(|step| keeps(&step)) {
        return;
    }
    let list = context.client.list_volumes(&context.project, None).await.ok();
    let is_complete = list.as_ref().is_some_and(|list| list.unanswered.is_empty());
    let volumes = volumes::named(context, &[]).await.unwrap_or_default();
    let by_name: HashMap<_, _> = volumes.iter().map(|volume| (&volume.name, volume)).collect();
    for step in steps.iter().filter(keeps) {
        let own = list.iter().flat_map(|list| &list.items).filter(|disk| Some(disk.vm) == step.vm);
        if let Some(volume) = step.vm.and_then(|vm| by_name.get(&disk_name(vm))) {
            note_volume(context, &step.name, volume);
        } else if let Some(disk) = own.max_by_key(|disk| disk.kept_at_ms) {
            note_disk(context, &step.name, &disk.id.to_string());
        } else if step.result == Some(StepResult::Done) && !is_complete {
            note_disk(context, &step.name, "ID");
            context.note("  An administrator can look up the ID: blixard volume ls --kept");
        }
    }
}

/// Like [`note_disk`], for a disk that was on a storage.
fn note_volume(context: &Context, vm: &str, volume: &NamedVolume) {
    let (project, volume) = (&context.project, &volume.name);
    context.note(&format!("The old disk of {vm} is kept. It has the files that were on no volume."));
    let restore = format!("blixard restore --stop --disk-only -p {project} {vm} {volume}");
    context.note(&format!("  Get the data back, once the VM exists again: {restore}"));
    context.note(&format!("  Delete it: blixard volume rm {volume} -p {project}"));
}

/// Prints the commands that attach and delete the kept disk of a VM.
pub fn note_disk(context: &Context, vm: &str, id: &str) {
    context.note(&format!("The old disk of {vm} is kept. It has the files that were on no volume."));
    let vm = format!("-p {} {vm}", context.project);
    let attach = format!("blixard stop {vm} && blixard volume attach {id} {vm} && blixard start {vm}");
    context.note(&format!("  Get the data back, once the VM exists again: {attach}"));
    context.note(&format!("  Delete it: blixard volume rm {id} -p {}", context.project));
}

/// Says where the data of an anonymous volume is, which a rollout has taken away.
pub fn note_anonymous(context: &Context, name: &str, all: &[NamedVolume]) {
    let (project, prefix) = (&context.project, format!("{name}@replaced-"));
    let newest = all.iter().filter(|it| it.name.starts_with(&prefix)).max_by_key(|it| it.created_at_ms);
    context.note(&match newest {
        Some(it) => format!("The volume {name} is the snapshot {} until you delete it.", it.name),
        None => format!(
            "The volume {name} is a kept disk until you delete it: blixard volume ls --kept -p {project}"
        ),
    });
}
