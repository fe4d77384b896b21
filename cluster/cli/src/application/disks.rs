//! Which data a VM of an application may have on its disk.

use std::path::Path;

use blixard_api::image::ImageView;
use blixard_api::vm::VmView;

use super::plan::short;
use super::wanted::{DATA, DiskData, FILES, SERVICE, Wanted};

/// Whether the file has the service of a VM, also in a profile that does not take part.
pub fn is_in_file(wanted: &Wanted, vm: &VmView) -> bool {
    let mut names = wanted.services.iter().map(|service| &service.name).chain(wanted.inactive_data.keys());
    names.any(|name| Some(name) == vm.spec.labels.get(SERVICE))
}

/// The data that a VM without the label [`DATA`] may have from an earlier version of its file.
pub fn possible_data(wanted: &Wanted, vm: &VmView) -> Option<DiskData> {
    // Only a compose file may name a folder that does not exist, and that leaves no label for files either.
    let data = if wanted.together && !is_in_file(wanted, vm) { DiskData::Folder } else { DiskData::Volume };
    (!vm.spec.labels.contains_key(DATA)).then_some(data)
}

/// The data that a VM may have on its disk, according to its file, its labels and its image.
pub fn data_of(wanted: &Wanted, vm: &VmView, images: &[ImageView]) -> Option<DiskData> {
    let name = vm.spec.labels.get(SERVICE).unwrap_or(&vm.name);
    // Older versions did not record whether the files that they copied are writable.
    let unknown_files = vm.spec.labels.contains_key(FILES).then_some(DiskData::Folder);
    let by_file = match wanted.services.iter().find(|service| service.name == *name) {
        Some(service) if service.files.is_empty() => service.data_on_disk.max(unknown_files),
        // Revisions that an older version stored have only `files`.
        Some(service) if service.files.iter().any(|files| !files.read_only) => Some(DiskData::Folder),
        Some(service) => service.data_on_disk,
        None => wanted.inactive_data.get(name).copied().unwrap_or(unknown_files),
    };
    // Outside of compose files, a VM that is not a replica is a machine that may have data anywhere.
    let is_machine = !wanted.together && vm.name == *name;
    let image = images.iter().find(|image| image.digest == vm.image_digest);
    let image = image.or_else(|| images.iter().find(|image| image.name == short(&vm.spec.image)));
    let is_mounted =
        |path: &String| vm.attachments.mounts.iter().any(|mount| Path::new(path) == Path::new(&mount.path));
    let by_image = image.is_none_or(|image| !image.config.volumes.iter().all(is_mounted));
    by_file.max(DiskData::of(vm)).max((is_machine || by_image).then_some(DiskData::Volume))
}
