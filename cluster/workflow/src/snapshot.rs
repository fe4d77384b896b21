//! Which volumes belong to the snapshot of a VM. Each is saved as a *part*: the snapshot `VOLUME@ID`, with
//! the id of the disk's snapshot.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::VolumeId;
use blixard_api::attachments::Attachments;
use blixard_api::volume::NamedVolume;

use crate::plan::root::data_volumes;

/// The label of a disk's copy with the volumes that were copied with it, separated by spaces. A request that
/// has it asks for the disk alone.
pub const PARTS_LABEL: &str = "blixard.parts";

/// The volumes to which a VM writes, beside the one with its root.
pub fn written_volumes(attachments: &Attachments) -> BTreeSet<&String> {
    attachments.mounts.iter().filter(|it| !it.read_only && it.path != "/").map(|it| &it.volume).collect()
}

/// Whether one of the [`written_volumes`] goes back with its VM. A restore must not change what others write
/// to a shared volume, or to a folder of a compose file. Without `--rm`, the VM of `compose run` stays a user
/// of its volumes after its end.
pub fn is_part(
    (vm, attachments): (&str, &Attachments),
    volume: &NamedVolume,
    is_one_off: impl Fn(&str) -> bool,
) -> bool {
    let is_common = volume.shared || data_volumes(attachments).contains(&volume.name);
    !is_common || volume.used_by.iter().all(|user| user.vm == vm || (!user.active && is_one_off(&user.vm)))
}

/// Whether no VM has used this volume yet.
pub fn is_blank(volume: &NamedVolume) -> bool {
    !volume.exists && volume.copy_of.is_none()
}

/// The name of a part.
pub fn part_name(volume: &str, disk: VolumeId) -> String {
    format!("{volume}@{disk}")
}

/// The volume and the name of each part of the snapshot with these labels and this id.
pub fn parts_of(labels: &BTreeMap<String, String>, id: VolumeId) -> impl Iterator<Item = (&str, String)> {
    let volumes = labels.get(PARTS_LABEL).into_iter().flat_map(|names| names.split_whitespace());
    volumes.map(move |volume| (volume, part_name(volume, id)))
}
