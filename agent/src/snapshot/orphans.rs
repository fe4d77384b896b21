//! The snapshot of a suspended VM that no plan lists. The VM may return, so it stays whole. Its disks may be
//! the only copies of their data, so they are listed as kept disks. The first use of one gives it up.
//!
//! The memory goes first. That makes room, and it tells the next agent to finish the job. Each disk then
//! leaves the snapshot in one step, and the folder goes last.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use blixard_agent_api::plan::MOUNTS_MAX;
use blixard_agent_api::{BlobRef, KeptDisk, Problem, ProblemKind, ProjectName};
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use super::{MEMORY, SnapshotError, failed, folder_of, mounts};
use crate::disk::{DiskError, Saved};
use crate::error::refused;
use crate::host::Host;
use crate::host::kept::State;
use crate::host::named::NAMED_EPOCH;
use crate::host::snapshots::ListedDisk;
use crate::system::unix_ms;
use crate::{durable, kept};

/// Largest size of a label in bytes.
const LABEL_BYTES_MAX: usize = 4096;
/// The file that lets the listed disks keep their identities when the agent restarts.
const LISTED: &str = "listed.json";
/// Longest name that a node accepts for a volume.
const NAME_MAX: usize = 128;

/// Describes a suspended VM for its kept disks, because plan and ledger have forgotten the VM by then.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Label {
    name: String,
    project: ProjectName,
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

fn copy_of(host: &Host, snapshot: VmId, mount: Option<usize>) -> Saved {
    let own = Saved { snapshot, folder: folder_of(host, snapshot) };
    mount.map(|index| mounts::of_mount(&own, index)).unwrap_or(own)
}

/// The size of a copy in bytes; `None` if it has left its snapshot.
fn size_of_copy(host: &Host, saved: &Saved) -> Result<Option<u64>, SnapshotError> {
    match host.disks.open_saved(saved) {
        Err(DiskError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => {
            let size = File::from(opened.map_err(SnapshotError::Volume)?).seek(SeekFrom::End(0));
            size.map(Some).map_err(failed("measure a disk of the snapshot"))
        }
    }
}

/// Describes a copy as a named volume that no plan knows. Under the id of its VM, it would be replaced by a
/// new copy if that VM came back.
fn describe(host: &Host, saved: &Saved, label: Label) -> Result<Option<KeptDisk>, SnapshotError> {
    let Some(size_bytes) = size_of_copy(host, saved)? else { return Ok(None) };
    let new_id = || kept::new_id().map_err(failed("find a name for a disk of the snapshot"));
    Ok(Some(KeptDisk {
        id: new_id()?,
        vm: new_id()?,
        name: label.name,
        project: label.project,
        epoch: NAMED_EPOCH,
        size_bytes,
        since_ms: unix_ms(),
        went_back: false,
        image: label.image,
        vm_removed: false,
        diverged: false,
        shared: false,
    }))
}

/// The disks of a snapshot with this owner, as they are or will be listed.
fn disks(host: &Host, snapshot: VmId, owner: VmId) -> Result<Vec<ListedDisk>, SnapshotError> {
    let mut all =
        host.core().snapshots.complete.get(&snapshot).map(|it| it.listed.clone()).unwrap_or_default();
    if !all.is_empty() {
        return Ok(all);
    }
    let Label { name, project, image } = read_label(&folder_of(host, snapshot), owner);
    for mount in [None].into_iter().chain((0..MOUNTS_MAX).map(Some)) {
        let name = mount.map_or_else(|| name.clone(), |index| name_of_mount(&name, index));
        let label = Label { name, project: project.clone(), image: image.filter(|_| mount.is_none()) };
        let volume = describe(host, &copy_of(host, snapshot, mount), label)?;
        all.extend(volume.map(|volume| ListedDisk { mount, volume }));
    }
    Ok(all)
}

/// Lists the disks of a reserved snapshot as kept disks.
pub(super) fn list(host: &Host, snapshot: VmId, owners: &[VmId]) -> Result<(), SnapshotError> {
    let Some(owner) = owners.first() else { return Ok(()) };
    let all = disks(host, snapshot, *owner)?;
    let path = folder_of(host, snapshot).join(LISTED);
    // A full host must list them too, because removing them makes room.
    if let Err(error) =
        serde_json::to_vec(&all).map_err(io::Error::from).and_then(|text| durable::replace(&path, &text))
    {
        tracing::warn!(%snapshot, %error, "cannot store the identities of the disks of a snapshot");
    }
    show(host, snapshot, all);
    Ok(())
}

/// Lists the disks that an earlier agent has listed, and that are still in the snapshot.
pub(super) fn list_again(host: &Host, snapshot: VmId) {
    let path = folder_of(host, snapshot).join(LISTED);
    let Ok(Some(text)) = durable::read_bounded(&path, (MOUNTS_MAX + 1) * LABEL_BYTES_MAX) else { return };
    let mut all: Vec<ListedDisk> = serde_json::from_slice(&text).unwrap_or_default();
    all.retain(|disk| !matches!(size_of_copy(host, &copy_of(host, snapshot, disk.mount)), Ok(None)));
    show(host, snapshot, all);
}

fn show(host: &Host, snapshot: VmId, all: Vec<ListedDisk>) {
    if let Some(complete) = host.core().snapshots.complete.get_mut(&snapshot) {
        host.kept.disks().extend(all.iter().map(|disk| (disk.volume.id, (disk.volume.clone(), State::Here))));
        complete.listed = all;
    }
    host.kept_changed();
}

/// Takes the disks of a reserved snapshot off the list, because its VM has returned.
pub(super) fn unlist(host: &Host, snapshot: VmId) {
    {
        let mut core = host.core();
        let Some(complete) = core.snapshots.complete.get_mut(&snapshot).filter(|it| !it.listed.is_empty())
        else {
            return;
        };
        for disk in complete.listed.drain(..) {
            host.kept.disks().remove(&disk.volume.id);
        }
    }
    host.kept_changed();
    if let Err(error) = durable::remove_file(&folder_of(host, snapshot).join(LISTED)) {
        tracing::warn!(%snapshot, %error, "cannot remove the list of the disks of a snapshot");
    }
}

/// If this kept disk is still part of a snapshot, gives that up, so that the volume can be used.
///
/// # Errors
/// The VM of the snapshot has returned, or its disks cannot be kept.
pub fn take_out(host: &Host, id: VmId) -> Result<(), Problem> {
    let not_now = |why: &str| Err(refused(ProblemKind::NotNow, format!("the disk {id} {why}")));
    let (snapshot, owners) = {
        let mut guard = host.core();
        let core = &mut *guard;
        let mut all = core.snapshots.complete.iter_mut();
        let Some((&snapshot, complete)) =
            all.find(|(_, it)| it.listed.iter().any(|disk| disk.volume.id == id))
        else {
            return Ok(());
        };
        let has_run =
            |vm: &VmId| core.vms.get(vm).and_then(|it| it.recorded.as_ref()).is_some_and(|it| it.ran);
        let is_needed = core
            .planned
            .iter()
            .any(|(vm, plan)| plan.fork.is_some_and(|it| it.snapshot == snapshot) && !has_run(vm));
        if !complete.given_up && (is_needed || complete.suspended.is_empty()) {
            return not_now("belongs to a suspended VM that has returned");
        }
        if !core.snapshots.busy.insert(snapshot) {
            return not_now("is in use; try again later");
        }
        complete.given_up = true;
        (snapshot, Vec::from_iter(complete.suspended.keys().copied()))
    };
    super::remove(host, snapshot, &owners);
    let mut core = host.core();
    core.snapshots.busy.remove(&snapshot);
    if core.snapshots.complete.contains_key(&snapshot) {
        return not_now("cannot be taken out of its snapshot; the agent's log has the cause");
    }
    Ok(())
}

/// Deletes the memory of a snapshot and keeps its disks, if it has an owner. Calling this again after
/// a failure finishes the job.
pub(super) fn keep_disks(host: &Host, snapshot: VmId, owners: &[VmId]) -> Result<(), SnapshotError> {
    let Some(owner) = owners.first() else {
        unlist(host, snapshot);
        return Ok(());
    };
    let memory = folder_of(host, snapshot).join(MEMORY);
    durable::remove_file(&memory)
        .and_then(|()| durable::sync_folder_of(&memory))
        .map_err(failed("delete the memory of the snapshot"))?;
    for ListedDisk { mount, volume } in disks(host, snapshot, *owner)? {
        let saved = copy_of(host, snapshot, mount);
        if size_of_copy(host, &saved)?.is_some() {
            keep(host, &saved, volume)?;
        }
    }
    Ok(())
}

/// Turns a copy without name and project into a kept disk, unless it is gone.
pub(super) fn keep_unknown(host: &Host, saved: &Saved) -> Result<(), SnapshotError> {
    describe(host, saved, Label::default())?.map_or(Ok(()), |volume| keep(host, saved, volume))
}

fn keep(host: &Host, saved: &Saved, volume: KeptDisk) -> Result<(), SnapshotError> {
    let (id, name) = (volume.id, volume.name.clone());
    kept::put_as(host, volume, saved).map_err(SnapshotError::Keep)?;
    tracing::warn!(%id, name, "a disk of a snapshot is kept until you remove it");
    Ok(())
}

/// The name for the copy of a VM's mount; empty if the VM's name is unknown or too long for the suffix.
fn name_of_mount(vm: &str, index: usize) -> String {
    let name = format!("{vm}-mount-{index}");
    if vm.is_empty() || name.len() > NAME_MAX { String::new() } else { name }
}
