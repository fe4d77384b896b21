//! The storages in a file. They apply to new disks and volumes, because only a user moves data.

use std::collections::HashMap;

use blixard_api::application_spec::{ApplicationSpec, ServiceSpec, VolumeSpec};
use blixard_api::storage::{LOCAL, named};
use blixard_api::volume::NamedVolume;

use super::anonymous;
use super::compare::{Action, Plan};
use super::present::Present;
use crate::error::{Error, Kind};

/// Refuses a file that names another storage for a volume that exists, or for a disk that stays.
pub(super) fn check(wanted: &ApplicationSpec, present: &Present, plan: &Plan<'_>) -> Result<(), Error> {
    let mounts = wanted.services.iter().chain(&wanted.jobs).flat_map(|service| &service.attachments.mounts);
    let of_volumes = wanted.volumes.iter().map(|volume| (&volume.name, &volume.storage));
    for (name, storage) in of_volumes.chain(mounts.map(|mount| (&mount.volume, &mount.storage))) {
        if let (Some(storage), Some(volume)) = (storage, present.volumes.get(name))
            && named(Some(storage)) != volume.storage.as_deref()
        {
            return Err(elsewhere(&format!("the volume {name}"), name, volume.storage.as_deref(), storage));
        }
    }
    for change in plan.services.iter().flat_map(|(_, changes)| changes) {
        if let Action::Change(vm, patch) = &change.action
            && let Some(storage) = patch.pointer("/spec/storage").and_then(|storage| storage.as_str())
        {
            let (what, name) = (format!("the disk of {}", vm.name), format!("vm:{}", vm.name));
            return Err(elsewhere(&what, &name, vm.spec.storage.as_deref(), storage));
        }
    }
    Ok(())
}

fn elsewhere(what: &str, name: &str, has: Option<&str>, wanted: &str) -> Error {
    let has = has.unwrap_or(LOCAL);
    Error::State {
        message: format!("nothing was changed: {what} is on the storage {has}, and the file says {wanted}"),
        suggestion: format!(
            "correct the file; or stop what uses it, then: blixard volume move {name} --storage {wanted}"
        ),
        kind: Kind::Conflict,
    }
}

/// The storage that the file gives a volume which is created before its VMs. Its first VM would do the same.
pub(crate) fn of_new(wanted: &ApplicationSpec, volume: &VolumeSpec) -> Option<String> {
    let of_user = |service: &ServiceSpec| {
        let mount = service.attachments.mounts.iter().find(|mount| mount.volume == volume.name)?;
        mount.storage.clone().or_else(|| service.spec.storage.clone().filter(|_| !volume.shared))
    };
    volume.storage.clone().or_else(|| wanted.services.iter().chain(&wanted.jobs).find_map(of_user))
}

/// Whether a service mounts volumes, and all are or will be on storages. `usual` is the project's default.
pub(crate) fn has_all_volumes(service: &ServiceSpec, volumes: &[NamedVolume], usual: Option<&str>) -> bool {
    let is_stored: HashMap<&String, bool> =
        volumes.iter().map(|it| (&it.name, it.storage.is_some())).collect();
    let usual = service.spec.storage.as_deref().or(usual);
    let mounts = &service.attachments.mounts;
    !mounts.is_empty()
        && service.attachments.shares.is_empty()
        && service.vms.iter().all(|vm| is_stored.get(&anonymous::volume_of(vm)) != Some(&false))
        && mounts.iter().all(|mount| {
            let will_be = || named(mount.storage.as_deref().or(usual)).is_some();
            is_stored.get(&mount.volume).copied().unwrap_or_else(will_be)
        })
}
