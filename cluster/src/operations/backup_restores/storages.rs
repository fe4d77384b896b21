//! Chooses the storages of a restore. Pure.

use blixard_api::attachments::Attachments;
use blixard_api::backup_restore::RestoreBackup;
use blixard_api::placement::OnNodeLoss;
use blixard_api::storage::{LOCAL, named};
use blixard_api::vm::VmSpec;
use blixard_api::{ProjectStr, VolumeId};

use super::format::{Description, Job, Vm};
use crate::operations::Failure;
use crate::state::backup_restore::RestoreItem;
use crate::state::storage::StorageRefusal;
use crate::state::{Refusal, State};

/// Whether the disk of a VM is not a volume of its user.
pub(super) fn has_own_disk(vm: &Vm) -> bool {
    vm.attachments.mounts.iter().all(|mount| mount.path != "/")
}

/// The storage of an item; `None` for a local one. Adds a note if that is not the one in the backup.
pub(super) fn choose(
    state: &State,
    project: &ProjectStr,
    request: &RestoreBackup,
    (item, description): (&RestoreItem, &Description),
    notes: &mut Vec<String>,
) -> Result<Option<String>, Failure> {
    let volume = description.volumes.get(&item.subject.name).filter(|_| !item.is_vm());
    if volume.is_some_and(|volume| volume.shared && item.disk.is_none()) {
        return Ok(None);
    }
    if let Some(wanted) = &request.storage {
        let wanted = named(Some(wanted));
        if let Some(unknown) = wanted.filter(|name| state.storage(name).is_none()) {
            return Err(Refusal::from(StorageRefusal::Unknown(unknown.to_owned())).into());
        }
        return Ok(wanted.map(str::to_owned));
    }
    let of_vm = || description.vms.get(&item.subject.name)?.spec.storage.as_deref();
    let had = volume.map_or_else(of_vm, |volume| volume.storage.as_deref());
    let replaced = item.replaces.and_then(|id| match state.vm(id) {
        Some(vm) => Some(vm.spec.storage.as_deref()),
        None => state
            .volume(VolumeId::from_untyped(id))
            .filter(|it| it.exists || it.storage.is_some())
            .map(|it| it.storage.as_deref()),
    });
    let (storage, why) = match (replaced, had) {
        (Some(present), _) => (present, "like the one that it replaces".to_owned()),
        (None, Some(gone)) if state.storage(gone).is_none() => {
            (state.default_storage(project), format!("because the cluster has no storage {gone}"))
        }
        (None, _) => (had, String::new()),
    };
    if storage != had {
        notes.push(format!("{} is on the storage {}, {why}", item.restored_as(), storage.unwrap_or(LOCAL)));
    }
    Ok(storage.map(str::to_owned))
}

/// Gives a restored VM the storage of its item. It waits for a lost node if it would leave data there,
/// because a backup does not show whether a user has chosen `restart`.
pub(super) fn configure(
    (state, project): (&State, &ProjectStr),
    (spec, attachments): (&mut VmSpec, &Attachments),
    item: &RestoreItem,
    notes: &mut Vec<String>,
) {
    spec.storage.clone_from(&item.storage);
    let default = state.default_node_loss(project, &spec.image, spec, attachments);
    if default == OnNodeLoss::Wait && spec.placement.on_node_loss != default {
        spec.placement.on_node_loss = default;
        notes.push(format!(
            "the VM {} waits for its node if that is lost, because its disk is local",
            item.name
        ));
    }
}

/// A job whose VMs use the chosen storage, or the default one in place of those that the cluster lacks.
pub(super) fn of_job(
    state: &State,
    project: &ProjectStr,
    request: &RestoreBackup,
    (name, job): (&str, &Job),
    notes: &mut Vec<String>,
) -> Job {
    let mut job = job.clone();
    if let Some(wanted) = &request.storage {
        job.spec.storage = named(Some(wanted)).map(str::to_owned);
        job.attachments.mounts.iter_mut().for_each(|mount| mount.storage = None);
    }
    let is_gone = |name: &mut String| name != LOCAL && state.storage(name).is_none();
    let mut gone = job.spec.storage.take_if(is_gone);
    if gone.is_some() {
        job.spec.storage = state.default_storage(project).map(str::to_owned);
    }
    for mount in &mut job.attachments.mounts {
        gone = mount.storage.take_if(is_gone).or(gone);
    }
    notes.extend(
        gone.map(|gone| format!("the job {name} no longer uses the storage {gone}, which is missing")),
    );
    job
}
