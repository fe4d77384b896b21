//! The storages in a file. They apply to new disks and volumes, because only a user moves data.

use std::collections::HashMap;

use blixard_api::application_spec::{ApplicationSpec, ServiceSpec, VolumeSpec};
use blixard_api::storage::named;
use blixard_api::volume::NamedVolume;

use super::anonymous;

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
