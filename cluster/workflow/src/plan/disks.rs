//! Which data a VM of an application may have on its disk, and what its removal does with the disk.

use std::path::Path;

use blixard_api::application_spec::{ApplicationSpec, DATA, DATA_APART, DiskData, FILES, SERVICE};
use blixard_api::attachments::Attachments;
use blixard_api::image::ImageConfig;
use blixard_api::removal::KeepDisk;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::{Disposal, Order};
use blixard_api::vm::{VmSpec, VmView};

use super::present::Images;
use crate::upgrade::NodeLoss;

/// The parts of a VM that show which data its disk may have.
#[derive(Debug, Clone, Copy)]
pub struct Disk<'a> {
    /// The name of the VM.
    pub vm: &'a str,
    /// Its specification.
    pub spec: &'a VmSpec,
    /// Its volumes.
    pub attachments: &'a Attachments,
    /// The configuration of its image, if that is known.
    pub image: Option<&'a ImageConfig>,
}

impl<'a> Disk<'a> {
    pub(super) fn of(vm: &'a VmView, images: &'a Images) -> Self {
        Self { vm: &vm.name, spec: &vm.spec, attachments: &vm.attachments, image: images.of_vm(vm) }
    }
}

/// The data that the label [`DATA`] of a VM names.
fn labelled(spec: &VmSpec) -> Option<DiskData> {
    match spec.labels.get(DATA)?.as_str() {
        "none" => None,
        "volume" => Some(DiskData::Volume),
        _ => Some(DiskData::Folder),
    }
}

/// The label [`DATA`] for a VM with this data, which is either `old` or a new one.
pub fn data_label(
    wanted: &ApplicationSpec,
    data: Option<DiskData>,
    old: Option<&VmView>,
) -> Option<(String, String)> {
    let word = match data.max(old.and_then(|vm| labelled(&vm.spec))) {
        _ if old.is_some_and(|vm| !vm.spec.labels.contains_key(DATA)) => return None,
        None if wanted.data_unknown => return None,
        None => "none",
        Some(DiskData::Volume) => "volume",
        Some(DiskData::Folder) => "folder",
    };
    Some((DATA.into(), word.into()))
}

/// Whether the file has the service of a VM, also in a profile that does not take part.
pub fn is_in_file(wanted: &ApplicationSpec, spec: &VmSpec) -> bool {
    let mut names = wanted.services.iter().map(|service| &service.name).chain(wanted.inactive.keys());
    names.any(|name| Some(name) == spec.labels.get(SERVICE))
}

/// The data that a VM without the label [`DATA`] may have from an earlier version of its file.
fn possible_data(wanted: &ApplicationSpec, spec: &VmSpec) -> Option<DiskData> {
    // Only a compose file may name a folder that does not exist, and that leaves no label for files either.
    let data = if wanted.together && !is_in_file(wanted, spec) { DiskData::Folder } else { DiskData::Volume };
    (!spec.labels.contains_key(DATA)).then_some(data)
}

/// The data that a VM may have on its disk, according to its file, its labels and its image.
pub fn data_of(wanted: &ApplicationSpec, vm: &VmView, images: &Images) -> Option<DiskData> {
    data_on(wanted, Disk::of(vm, images))
}

pub(super) fn data_on(wanted: &ApplicationSpec, disk: Disk<'_>) -> Option<DiskData> {
    let Disk { vm, spec, attachments, image } = disk;
    if spec.labels.contains_key(DATA_APART) {
        return labelled(spec).max(possible_data(wanted, spec));
    }
    let name = spec.labels.get(SERVICE).map_or(vm, String::as_str);
    // This label does not say whether the copied files are writable.
    let unknown_files = spec.labels.contains_key(FILES).then_some(DiskData::Folder);
    let by_file = match wanted.services.iter().find(|service| service.name == name) {
        Some(service) if service.files.is_empty() => service.data_on_disk.max(unknown_files),
        // A stored revision may have only `files`.
        Some(service) if service.files.iter().any(|files| !files.read_only) => Some(DiskData::Folder),
        Some(service) => service.data_on_disk,
        None => wanted.inactive.get(name).map_or(unknown_files, |service| service.data_on_disk),
    };
    // Outside of compose files, a VM that is not a replica is a machine that may have data anywhere.
    let is_machine = !wanted.together && vm == name;
    let by_label = labelled(spec).max(possible_data(wanted, spec));
    let is_unknown = is_machine || image.is_none();
    by_file.max(by_label).max(is_unknown.then_some(DiskData::Volume)).max(image_data(image, attachments))
}

/// The data of an image's `VOLUME` at which no named volume is mounted.
pub fn image_data(image: Option<&ImageConfig>, attachments: &Attachments) -> Option<DiskData> {
    let is_mounted =
        |path: &String| attachments.mounts.iter().any(|mount| Path::new(path) == Path::new(&mount.path));
    (!image?.volumes.iter().all(is_mounted)).then_some(DiskData::Volume)
}

/// What the removal of a VM does with its disk.
pub fn disposal(order: &Order, vm: &VmView, images: &Images, node_loss: NodeLoss) -> Disposal {
    let application = &order.application;
    // Docker discards the root layer of a compose service too.
    let is_expendable = application.together || node_loss.gives_up_disk(&vm.spec);
    let keeps = match data_of(application, vm, images) {
        Some(DiskData::Folder) => true,
        _ if order.goal == Goal::Remove && order.options.volumes => false,
        None => !(is_expendable && is_in_file(application, &vm.spec)),
        Some(DiskData::Volume) => true,
    };
    if keeps { Disposal::Keep(KeepDisk::Stays) } else { Disposal::Delete }
}

/// Whether the disk of a VM is only the root layer of a compose service, which has its data on volumes.
pub fn is_root_layer(spec: &VmSpec) -> bool {
    spec.labels.contains_key(DATA_APART) && spec.labels.contains_key(DATA) && labelled(spec).is_none()
}
