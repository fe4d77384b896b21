//! Notices a service that was renamed while its folders were still on the disk of an older VM. That disk is
//! found by the name of the VM.

use std::collections::BTreeSet;
use std::path::Path;

use blixard_api::application::{APP_LABEL, DISK_OF_LABEL};
use blixard_api::application_spec::{ONE_OFF, SERVICE};
use blixard_api::reference::Reference;
use blixard_api::rollout::RolloutOptions;
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use blixard_manifest::storage::folder_volumes::{FolderVolumes, absolute};
use blixard_manifest::storage::layout;
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::plan::root::has_data_apart;

use crate::commands::application::storage::site::{Obstacle, Site};

/// Whether two images differ at most in their version.
pub fn is_same_program(one: &str, other: &str) -> bool {
    let repository =
        |image: &str| image.parse::<Reference>().map_or_else(|_| image.into(), |it| it.repository);
    repository(one) == repository(other)
}

/// Refuses to begin a folder with the local files while a VM that is not in the file may have its data.
pub fn check(wanted: &Wanted, site: &Site, options: &RolloutOptions) -> Result<(), Obstacle> {
    let Some(base) = wanted.base.as_ref() else { return Ok(()) };
    let volumes = FolderVolumes::existing(&wanted.name, base, site.volumes.keys());
    let has_moved = volumes.names().any(|name| site.is_used(name)) || site.vms.values().any(has_data_apart);
    let removed: BTreeSet<&str> =
        site.volumes.values().filter_map(|volume| removed_vm(volume, &wanted.name, has_moved)).collect();
    let has_vm = |service: &&ComposeService| {
        service.vms.iter().any(|vm| site.vms.contains_key(vm) || removed.contains(vm.as_str()))
    };
    let found = wanted.all_services().filter(has_vm).flat_map(|service| layout::written(service, base));
    let found: BTreeSet<_> = found.map(|(path, _)| path).collect();

    let names: BTreeSet<&str> =
        wanted.all_services().flat_map(|it| it.vms.iter().chain(&it.series)).map(String::as_str).collect();
    let is_orphan = |vm: &str| !names.contains(vm) && !names.contains(vm.trim_end_matches(char::is_numeric));
    let older = site.vms.values().filter(|vm| !has_data_apart(vm) && !vm.spec.labels.contains_key(ONE_OFF));
    let orphans: Vec<&VmView> = older.filter(|vm| is_orphan(&vm.name)).collect();
    let removed = removed.iter().copied().find(|vm| is_orphan(vm));

    let is_forced =
        |service: &ComposeService| options.force_recreate && options.services.contains(&service.name);
    for service in wanted.services.iter().filter(|service| !is_forced(service)) {
        for (path, files) in layout::written(service, base) {
            if found.contains(&path) || volumes.around(&path).is_some_and(|(_, name)| site.is_used(name)) {
                continue;
            }
            // Version 0.1.0 did not record a folder that was missing.
            let earlier = orphans.iter().find(|vm| {
                has_written(site, vm, &path, base) || is_same_program(&vm.spec.image, &service.spec.image)
            });
            let Some(old) = earlier.map(|vm| vm.name.as_str()).or(removed) else { continue };
            let name = service.spec.labels.get(ONE_OFF).unwrap_or(&service.name);
            return Err(Obstacle {
                cause: format!(
                    "the data of {} may be on the disk of {old}, which is not in the file",
                    files.from
                ),
                step: format!(
                    "to keep it, run `up` once with the earlier name of {name}; otherwise: blixard compose \
                     up -d --force-recreate {name}"
                ),
            });
        }
    }
    Ok(())
}

/// The VM for which `down` has left this marker or snapshot. A snapshot stays after the data `has_moved`.
fn removed_vm<'a>(volume: &'a NamedVolume, application: &String, has_moved: bool) -> Option<&'a str> {
    if volume.labels.contains_key(DISK_OF_LABEL) && volume.labels.get(APP_LABEL) == Some(application) {
        return volume.name.rsplit_once('.').map(|(vm, _)| vm);
    }
    let (vm, _) = volume.name.split_once("@removed-")?;
    (!has_moved && vm.strip_prefix(application.as_str())?.starts_with('-')).then_some(vm)
}

fn has_written(site: &Site, vm: &VmView, path: &Path, base: &Path) -> bool {
    let service = site.applied.as_ref().and_then(|applied| applied.service(vm.spec.labels.get(SERVICE)?));
    let written = service.into_iter().flat_map(|service| &service.files).filter(|files| !files.read_only);
    written.map(|files| absolute(&files.from, base)).any(|old| old.starts_with(path) || path.starts_with(old))
}
