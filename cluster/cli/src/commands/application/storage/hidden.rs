//! Refuses changes after which a service would no longer see data that it would still see in Docker.

use std::path::Path;

use blixard_api::application_spec::{DiskData, SERVICE};
use blixard_api::attachments::Mount;
use blixard_api::rollout::RolloutOptions;
use blixard_api::vm::VmView;
use blixard_manifest::storage::folder_volumes::{FolderVolumes, inner_path};
use blixard_manifest::storage::layout;
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::plan::anonymous::volume_of;
use blixard_workflow::plan::disks::image_data;
use blixard_workflow::plan::root::{has_data_apart, is_derived};

use super::site::{Obstacle, Site};
use crate::remote::shares::shell_word;

/// The data of a folder is on its volume, so it does not follow when the folder or application is renamed.
pub fn check_folders(
    read: &Wanted,
    arranged: &Wanted,
    base: &Path,
    site: &Site,
    options: &RolloutOptions,
) -> Result<(), Obstacle> {
    let volumes = FolderVolumes::existing(&read.name, base, site.volumes.keys());
    for (read, service) in read.services.iter().zip(&arranged.services) {
        if options.force_recreate && options.services.contains(&service.name) {
            continue;
        }
        for (path, files) in layout::written(read, base) {
            let is_there = |mount: &&Mount| mount.path == files.to && is_derived(mount) && !mount.read_only;
            let new = service.attachments.mounts.iter().find(is_there);
            if path.is_file() || new.is_some_and(|mount| site.is_used(&mount.volume)) {
                continue;
            }
            for vm in site.vms_of(service) {
                let old = vm.attachments.mounts.iter().find(is_there);
                let old = old.filter(|it| site.is_used(&it.volume) && it.volume != volume_of(&vm.name));
                if let Some(old) = old.filter(|old| is_renamed(&volumes, old, &path)) {
                    return Err(left_behind(service, vm, old, new, &path, site));
                }
            }
        }
    }
    Ok(())
}

/// Whether `path` seems to be the folder of the mount `old`, and not another one.
fn is_renamed(volumes: &FolderVolumes, old: &Mount, path: &Path) -> bool {
    let Some(inner) = inner_path(old) else { return false };
    // The volume of a VM that was taken over belongs to another application.
    volumes.folder_of(&old.volume).map(|folder| folder.join(inner)).is_none_or(|earlier| {
        let is_alike =
            if path.exists() { old.digest.is_some() } else { earlier.file_name() == path.file_name() };
        is_alike && !earlier.exists()
    })
}

fn left_behind(
    service: &ComposeService,
    vm: &VmView,
    old: &Mount,
    new: Option<&Mount>,
    path: &Path,
    site: &Site,
) -> Obstacle {
    let (vm, local) = (&vm.name, shell_word(&path.to_string_lossy()));
    let copy = match new.filter(|new| new.subpath == old.subpath) {
        // No VM has used it.
        Some(new) if site.volumes.contains_key(&new.volume) => {
            format!("blixard volume rm {1}; blixard volume clone {0} {1}", old.volume, new.volume)
        }
        Some(new) => format!("blixard volume clone {} {}", old.volume, new.volume),
        None => format!("blixard cp -a {vm}:{}/. {local}", shell_word(&old.path)),
    };
    Obstacle {
        cause: format!(
            "what {vm} has written to {} is on the volume {}, not in {local}",
            old.path, old.volume
        ),
        step: format!(
            "if you need it: blixard compose stop; {copy}. Then: blixard compose up -d --force-recreate {}",
            service.name
        ),
    }
}

/// Anonymous volumes and the data on a disk belong to the name of a VM, which `container_name` changes.
pub fn check_names(read: &Wanted, site: &Site) -> Result<(), Obstacle> {
    for service in read.services.iter().filter(|service| site.vms_of(service).is_empty()) {
        let Some(new) = service.vms.first().filter(|vm| !site.is_used(&volume_of(vm))) else { continue };
        let is_renamed = |vm: &&VmView| {
            vm.spec.labels.get(SERVICE) == Some(&service.name)
                && service.series.as_ref().is_none_or(|series| !vm.name.starts_with(series))
        };
        for vm in site.vms.values().filter(is_renamed) {
            let (old, data) = (&vm.name, image_data(site.images.of_vm(vm), &vm.attachments));
            let keep = if !has_data_apart(vm) && service.data_on_disk.or(data).is_some() {
                format!("run `up` once with `container_name: {old}`")
            } else if site.is_used(&volume_of(old)) {
                format!("blixard stop {old}; blixard volume clone {} {}", volume_of(old), volume_of(new))
            } else {
                continue;
            };
            return Err(Obstacle {
                cause: format!("{old} would get the name {new}, and begin without its data"),
                step: format!("to keep the data: {keep}; otherwise: blixard compose down {}", service.name),
            });
        }
    }
    Ok(())
}

/// A revision from before the data has moved would give a new VM its folders on its own disk.
pub fn check_stored(wanted: &Wanted, site: &Site) -> Result<(), Obstacle> {
    let folders = FolderVolumes::existing(&wanted.name, Path::new("/"), site.volumes.keys());
    let older =
        wanted.services.iter().filter(|it| wanted.data_unknown || it.data_on_disk == Some(DiskData::Folder));
    let new = older.flat_map(|service| &service.vms).find(|vm| !site.vms.contains_key(*vm));
    let Some((vm, volume)) = new.zip(folders.names().find(|name| site.is_used(name))) else { return Ok(()) };
    Err(Obstacle {
        cause: format!(
            "this revision is older than the volume {volume}, so the new VM {vm} could not get it"
        ),
        step: "blixard compose up -d, with the version of the file that you want".into(),
    })
}
