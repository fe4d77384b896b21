//! Finds VMs and volumes by what users call them. Operations and the check of rights must find the same ones.

use std::sync::Arc;

use blixard_api::application::APP_LABEL;
use blixard_api::{ProjectStr, docker_names};

use super::Failure;
use crate::state::{State, VmRecord, VolumeRecord, VolumeRefusal};

/// Shortest prefix of an id that names a VM.
const PREFIX_MIN: usize = 4;

/// The VM with this name, id, or prefix of an id.
pub(super) fn vm(state: &State, project: &ProjectStr, name: &str) -> Result<Arc<VmRecord>, Failure> {
    if let Some(vm) = state.vm_named(project, name).or_else(|| as_in_compose(state, project, name)) {
        return Ok(Arc::clone(vm));
    }
    if name.len() < PREFIX_MIN {
        return Err(no_vm(name));
    }
    let mut matching = state.vms_by_id(name).filter(|vm| vm.project == project);
    match (matching.next(), matching.next()) {
        (Some(vm), None) => Ok(Arc::clone(vm)),
        (Some(a), Some(b)) => {
            let text = format!(
                "{name:?} is the beginning of several ids, among them those of {:?} and {:?}",
                a.name, b.name
            );
            Err(Failure::conflict(text).suggest("give more characters, or the name"))
        }
        (None, _) => Err(no_vm(name)),
    }
}

/// The VM of an application that Docker Compose would give this name. An alias shows its `container_name`.
fn as_in_compose<'a>(state: &'a State, project: &ProjectStr, name: &str) -> Option<&'a Arc<VmRecord>> {
    docker_names::check(name).ok()?;
    let vm = state.vm_named(project, &docker_names::plain(name))?;
    let is_meant =
        docker_names::replica(name).is_some() || vm.attachments.aliases.iter().any(|alias| alias == name);
    (is_meant && vm.spec.labels.contains_key(APP_LABEL)).then_some(vm)
}

pub(super) fn no_vm(name: &str) -> Failure {
    Failure::not_found(format!("there is no VM {name:?}")).suggest("blixard ps --all lists the VMs")
}

/// The volume with this name or id.
pub(super) fn volume(state: &State, project: &ProjectStr, name: &str) -> Result<Arc<VolumeRecord>, Failure> {
    let by_id = || {
        let volume = state.volume(name.to_ascii_uppercase().parse().ok()?)?;
        Some(volume).filter(|volume| volume.project == project && volume.removed_since == 0)
    };
    let found = state.volume_named(project, name).or_else(by_id).filter(|it| is_shown(state, it)).cloned();
    Ok(found.ok_or_else(|| VolumeRefusal::Unknown(name.to_owned()))?)
}

/// Users reach the disk of a VM through the VM, and the copy of a move through its original.
pub(super) fn is_shown(state: &State, volume: &VolumeRecord) -> bool {
    !volume.is_move && state.owner_of_disk(volume).is_none()
}
