//! Gives up the snapshot of a suspended VM that no plan lists. Its disks may be the only copies of their
//! data, so they become kept volumes that stay, and only the memory is deleted.
//!
//! The memory goes first. That makes room, and it tells the next agent to finish the job. Each disk then
//! leaves the snapshot in one step, and the folder goes last.

use std::io;
use std::path::{Path, PathBuf};

use blixard_agent_api::plan::MOUNTS_MAX;
use blixard_agent_api::{BlobRef, KeptVolume};
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use super::{MEMORY, SnapshotError, failed, folder_of, mounts};
use crate::host::Host;
use crate::host::named::NAMED_EPOCH;
use crate::system::unix_ms;
use crate::volume::{Saved, VolumeError};
use crate::{durable, kept};

/// Largest size of a label in bytes.
const LABEL_BYTES_MAX: usize = 4096;
/// Longest name that a node accepts for a volume.
const NAME_MAX: usize = 128;

/// Describes a suspended VM for its kept disks, because plan and ledger have forgotten the VM by then.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Label {
    name: String,
    project: String,
    #[serde(default)]
    image: Option<BlobRef>,
}

fn label_path(folder: &Path, vm: VmId) -> PathBuf {
    folder.join(format!("{vm}.json"))
}

/// Stores name and project of a suspended VM in the folder of its snapshot.
pub(super) fn write_label(host: &Host, folder: &Path, vm: VmId) -> io::Result<()> {
    let (name, project) = {
        let core = host.core();
        // The plan has the name of another project's VM if this one is displaced.
        let name = core.name_of(vm).filter(|_| !core.is_displaced(vm)).map(str::to_owned);
        (name, core.recorded_project(vm).to_owned())
    };
    let image = host.core().recorded(vm).and_then(|recorded| recorded.image);
    let label = Label { name: name.unwrap_or_else(|| read_label(folder, vm).name), project, image };
    durable::replace(&label_path(folder, vm), &serde_json::to_vec(&label)?)
}

/// Older agents wrote no label.
fn read_label(folder: &Path, vm: VmId) -> Label {
    let text = durable::read_bounded(&label_path(folder, vm), LABEL_BYTES_MAX).ok().flatten();
    text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
}

/// Deletes the memory of a snapshot and keeps its disks, if it has an owner. Calling this again after
/// a failure finishes the job.
pub(super) fn keep_disks(host: &Host, snapshot: VmId, owners: &[VmId]) -> Result<(), SnapshotError> {
    let own = Saved { snapshot, folder: folder_of(host, snapshot) };
    let label = owners.first().map(|owner| read_label(&own.folder, *owner));
    let Some(Label { name, project, image }) = label else { return Ok(()) };
    let memory = own.folder.join(MEMORY);
    durable::remove_file(&memory)
        .and_then(|()| durable::sync_folder_of(&memory))
        .map_err(failed("delete the memory of the snapshot"))?;
    keep_copy(host, &own, &name, &project, image)?;
    (0..MOUNTS_MAX).try_for_each(|index| {
        keep_copy(host, &mounts::of_mount(&own, index), &name_of_mount(&name, index), &project, None)
    })
}

/// Turns a copy into a kept volume, unless it has left its snapshot already.
pub(super) fn keep_copy(
    host: &Host,
    saved: &Saved,
    name: &str,
    project: &str,
    image: Option<BlobRef>,
) -> Result<(), SnapshotError> {
    match host.volumes.open_saved(saved).map(drop) {
        Err(VolumeError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(SnapshotError::Volume)?,
    }
    let new_id = || kept::new_id().map_err(failed("find a name for a disk of the snapshot"));
    let id = new_id()?;
    // It is kept as a named volume that no plan knows. Under the id of its VM, it would be replaced by a new
    // copy if that VM came back.
    let volume = KeptVolume {
        id,
        vm: new_id()?,
        name: name.to_owned(),
        project: project.to_owned(),
        epoch: NAMED_EPOCH,
        size_bytes: 0,
        since_ms: unix_ms(),
        went_back: false,
        image,
        vm_removed: false,
        stays: true,
        shared: false,
    };
    kept::put_as(host, volume, saved).map_err(SnapshotError::Keep)?;
    tracing::warn!(%id, name, "a disk of a snapshot is kept until you remove it");
    Ok(())
}

/// The name for the copy of a VM's mount; empty if the VM's name is unknown or too long for the suffix.
fn name_of_mount(vm: &str, index: usize) -> String {
    let name = format!("{vm}-mount-{index}");
    if vm.is_empty() || name.len() > NAME_MAX { String::new() } else { name }
}
