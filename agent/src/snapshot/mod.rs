//! Snapshots of running VMs, for their forks: memory, devices and volumes at one moment.
//!
//! ```text
//! STATE/snapshots/BOOT/ID.OF.new/                      while it is being taken
//! STATE/snapshots/BOOT/ID/{state,memory,cpu,…}         once it is complete
//! STATE/snapshots/kept/ID/{state,memory,cpu,…}         once it is flushed to disk
//! ```
//!
//! A snapshot is taken when the first fork needs it. While planned VMs name it, it is kept for a while after
//! the last fork that needed it: forks that were requested together must continue from the same moment,
//! whichever is planned first. Normally nothing of a snapshot is flushed, so it is valid for one boot of the
//! host only, and the folders of other boots are removed. The snapshots of suspended VMs are flushed and
//! survive a reboot. An unfinished snapshot tells the next agent which VM may still be paused.
//!
//! The snapshot of a suspended VM is all that exists of it, so it is treated like a volume. The file
//! `kept/ID/VMID` says that this VM continues from it, and since when the VM has not been planned. Such a
//! snapshot stays unless a user removed the VM, and its disks are listed as kept disks (`orphans`).
//!
//! The VMM writes state and memory to files that it may keep open, and whose pages are charged to its cgroup.
//! The agent copies them to files of its own. So the VMM cannot change what forks start from, the memory
//! limit of the VM applies again, and pages that its forks use are not charged to it.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use blixard_agent_api::{ForkPlan, Inactive, Phase, SavedPlan, VmPlan};
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::Baseline;

use self::error::failed;
use crate::disk::Saved;
use crate::error::sentence;
use crate::host::snapshots::Complete;
use crate::host::{Core, Host};
use crate::steps::SnapshotState;
use crate::system::unix_ms;
use crate::{durable, vm_disks};

mod backlog;
mod capture;
pub mod cycles;
mod error;
mod features;
mod live_copy;
mod mounts;
pub mod moved;
mod of_suspended;
mod orphans;
mod pace;
mod pauses;
mod pool_copies;
#[cfg(test)]
mod tests;
mod upkeep;

pub use capture::{DiskCopy, copy_disks, flush_guest};
pub use error::SnapshotError;
pub use live_copy::LiveCopy;
pub use orphans::take_out;
pub use pauses::Pauses;
pub use pool_copies::discard;
pub use upkeep::{clean, load};

const STATE: &str = "state";
const MEMORY: &str = "memory";

/// The folder of snapshots that are valid for this boot only.
fn boot_folder(host: &Host) -> PathBuf {
    host.config.state.join("snapshots").join(&host.boot_id)
}

/// The folder of snapshots that survive a reboot.
fn flushed_folder(host: &Host) -> PathBuf {
    host.config.state.join("snapshots").join("kept")
}

/// The folder of a complete snapshot.
fn folder_of(host: &Host, id: VmId) -> PathBuf {
    let is_kept = host.core().snapshots.complete.get(&id).is_some_and(|complete| complete.flushed);
    let folder = if is_kept { flushed_folder(host) } else { boot_folder(host) };
    folder.join(id.to_string())
}

/// The folder of a copy of this VM that is not complete. If the agent dies, the next one finds there which VM
/// may still be paused.
pub fn unfinished(host: &Host, id: VmId, of: VmId) -> PathBuf {
    boot_folder(host).join(format!("{id}.{of}.new"))
}

/// Reserves these copies and the VM that is copied, if it runs, so that no other worker copies it. Returns
/// false if one does, or if an earlier copy has yet to be ended.
pub fn reserve(core: &mut Core, copies: &[VmId], of: Option<VmId>) -> bool {
    let is_free = of.is_none_or(|of| !core.snapshots.busy.contains(&of) && !awaits_resume(core, of));
    if is_free {
        core.snapshots.busy.extend(copies.iter().copied().chain(of));
    }
    is_free
}

/// Whether the VMM has yet to get the `Resume` that ends an interrupted copy. That makes it forget the
/// written pieces of its disks, so no other copy may begin before.
fn awaits_resume(core: &Core, vm: VmId) -> bool {
    core.vms.get(&vm).is_some_and(|entry| entry.interrupted && entry.vmm.is_running())
}

/// Ends a reservation.
pub fn release_reserved(host: &Host, copies: &[VmId], of: Option<VmId>) {
    let mut core = host.core();
    for id in copies.iter().chain(&of) {
        core.snapshots.busy.remove(id);
    }
    wake_forks(host, &mut core);
}

/// Takes the snapshot that a fork needs, unless another worker is taking it. The parent may have named
/// volumes only `with_volumes`: the fork is suspended, or mounts copies of them.
///
/// # Errors
/// See [`SnapshotError`]; the VM keeps running.
pub fn take(host: &Host, fork: &ForkPlan, with_volumes: bool) -> Result<(), SnapshotError> {
    let (of, is_suspended) = {
        let mut core = host.core();
        if core.snapshots.state_of(fork) != SnapshotState::Absent {
            return Ok(());
        }
        let phase = core.vms.get(&fork.of).and_then(|it| it.reported_phase());
        // It may run with other mounts than its newest plan has.
        let writes = core.vms.get(&fork.of).map(|entry| entry.named_volumes().to_vec()).unwrap_or_default();
        let of = match (phase, core.planned.get(&fork.of)) {
            (Some(Phase::Suspended), Some(of)) if of.start == fork.start && core.saved(fork.of).is_some() => {
                of_suspended::check(&core, of, with_volumes)?;
                Arc::clone(of)
            }
            (Some(Phase::Stopping | Phase::Stopped | Phase::Suspended | Phase::Failed) | None, _)
            | (_, None) => {
                return Err(SnapshotError::NotRunning(fork.of));
            }
            (_, Some(of)) if of.start != fork.start => return Err(SnapshotError::Restarted(fork.of)),
            (_, Some(of)) if writes != vm_disks::to_record(of) || !(with_volumes || of.mounts.is_empty()) => {
                return Err(SnapshotError::HasVolumes(fork.of));
            }
            _ if awaits_resume(&core, fork.of) => return Err(SnapshotError::NotReady(fork.of)),
            (Some(Phase::Running), Some(of)) => Arc::clone(of),
            (Some(Phase::Paused), Some(of)) if of.inactive == Some(Inactive::Paused) => Arc::clone(of),
            _ => return Err(SnapshotError::NotReady(fork.of)),
        };
        core.snapshots.busy.extend([fork.snapshot, fork.of]);
        (of, phase == Some(Phase::Suspended))
    };
    let cpu = if is_suspended {
        host.core().saved(fork.of).and_then(|memory| memory.cpu.clone())
    } else {
        crate::cpu::of_guest(&host.config.sockets_of(fork.of))
    };
    let taken = make(host, fork, &of, is_suspended, cpu.as_ref());
    let mut core = host.core();
    core.snapshots.busy.remove(&fork.snapshot);
    core.snapshots.busy.remove(&fork.of);
    if taken.is_ok() {
        core.snapshots.complete.insert(fork.snapshot, Complete { cpu, ..Complete::new(false) });
    }
    wake_forks(host, &mut core);
    taken
}

/// Flushes a complete snapshot to disk, so that it survives a reboot of the host. Returns false if another
/// worker is busy with it.
///
/// # Errors
/// [`SnapshotError::Io`], [`SnapshotError::Volume`].
pub fn flush(host: &Host, fork: &ForkPlan) -> Result<bool, SnapshotError> {
    let id = fork.snapshot;
    {
        let mut core = host.core();
        match core.snapshots.state_of(fork) {
            SnapshotState::Flushed => return Ok(true),
            SnapshotState::Complete => core.snapshots.busy.insert(id),
            _ => return Ok(false),
        };
    }
    let (from, to) = (boot_folder(host).join(id.to_string()), flushed_folder(host).join(id.to_string()));
    let saved = Saved { snapshot: id, folder: from.clone() };
    let of_mounts = mounts::all(&saved);
    let kept = of_mounts.iter().chain([&saved]).try_for_each(|saved| host.disks.keep_saved(saved));
    let moved = kept.map_err(SnapshotError::Volume).and_then(|()| {
        [STATE, MEMORY]
            .iter()
            .try_for_each(|name| File::open(from.join(name))?.sync_all())
            .and_then(|()| features::flush(&from))
            .and_then(|()| of_mounts.iter().try_for_each(|saved| File::open(&saved.folder)?.sync_all()))
            .and_then(|()| File::open(&from)?.sync_all())
            .and_then(|()| fs::rename(&from, &to))
            .and_then(|()| durable::sync_folder_of(&to))
            .map_err(failed("flush the snapshot to disk"))
    });
    let mut core = host.core();
    core.snapshots.busy.remove(&id);
    if let Some(complete) = core.snapshots.complete.get_mut(&id).filter(|_| moved.is_ok()) {
        complete.flushed = true;
    }
    wake_forks(host, &mut core);
    moved.map(|()| true)
}

/// Notes that a suspended VM owns a snapshot, and since when the VM has not been planned; 0 while it is
/// planned.
///
/// # Errors
/// An I/O error.
pub fn set_owner(host: &Host, snapshot: VmId, vm: VmId, since_ms: u64) -> io::Result<()> {
    let folder = folder_of(host, snapshot);
    orphans::write_label(host, &folder, vm)?;
    durable::replace(&folder.join(vm.to_string()), since_ms.to_string().as_bytes())?;
    if let Some(complete) = host.core().snapshots.complete.get_mut(&snapshot) {
        complete.suspended.insert(vm, since_ms);
    }
    Ok(())
}

/// Ends a VM's ownership of its snapshot, because the VM has started from it or leaves this host. With
/// `stays` the VM leaves before its first start, and the snapshot is kept.
///
/// # Errors
/// An I/O error.
pub fn release(host: &Host, vm: VmId, stays: bool) -> io::Result<()> {
    let of_it: Vec<VmId> = {
        let core = host.core();
        let planned = core.planned.get(&vm).and_then(|plan| Some(plan.fork?.snapshot));
        // An owner that has left may be a VM of another project with the same id.
        let of_it = core.snapshots.complete.iter().filter(|(id, complete)| {
            complete.suspended.get(&vm).is_some_and(|since_ms| *since_ms == 0 || planned == Some(**id))
        });
        of_it.map(|(id, _)| *id).collect()
    };
    for id in of_it {
        if stays {
            set_owner(host, id, vm, unix_ms())?;
            continue;
        }
        durable::remove_file(&folder_of(host, id).join(vm.to_string()))?;
        if let Some(complete) = host.core().snapshots.complete.get_mut(&id) {
            complete.suspended.remove(&vm);
        }
    }
    Ok(())
}

fn wake_forks(host: &Host, core: &mut Core) {
    let forks: Vec<VmId> =
        core.planned.iter().filter(|(_, vm)| vm.fork.is_some()).map(|(vm, _)| *vm).collect();
    core.dirty.extend(forks);
    host.wake.notify_one();
}

fn make(
    host: &Host,
    fork: &ForkPlan,
    of: &VmPlan,
    is_suspended: bool,
    cpu: Option<&Baseline>,
) -> Result<(), SnapshotError> {
    let fill = if is_suspended { of_suspended::copy } else { capture::capture };
    let complete = boot_folder(host).join(fork.snapshot.to_string());
    let unfinished = unfinished(host, fork.snapshot, fork.of);
    durable::folder_for_data(&unfinished).map_err(failed("create a folder for the snapshot"))?;
    let made = fill(host, Saved { snapshot: fork.snapshot, folder: unfinished.clone() }, of)
        .and_then(|()| features::write(&unfinished, cpu).map_err(failed("note the guest's processor")))
        .and_then(|()| fs::rename(&unfinished, &complete).map_err(failed("rename the snapshot")));
    if made.is_err()
        && let Err(error) = discard(host, fork.snapshot, &unfinished)
    {
        tracing::warn!(%error, path = %unfinished.display(), "cannot remove an unfinished snapshot");
    }
    made
}

/// The files of a complete snapshot, open for reading: state, then memory.
///
/// # Errors
/// They cannot be opened.
pub fn open(host: &Host, fork: &ForkPlan) -> io::Result<[OwnedFd; 2]> {
    let folder = folder_of(host, fork.snapshot);
    Ok([File::open(folder.join(STATE))?.into(), File::open(folder.join(MEMORY))?.into()])
}

/// Whether the VM of a complete snapshot had the disk with this id.
///
/// # Errors
/// The state file cannot be read.
pub fn has_disk(host: &Host, fork: &ForkPlan, id: &str) -> io::Result<bool> {
    crate::saved::has_disk(&folder_of(host, fork.snapshot).join(STATE), id)
}

/// The copy of the volume in a complete snapshot.
pub fn volume(host: &Host, fork: &ForkPlan) -> Saved {
    Saved { snapshot: fork.snapshot, folder: folder_of(host, fork.snapshot) }
}

/// How many named volumes a complete snapshot has.
pub fn count_mounts(host: &Host, fork: &ForkPlan) -> usize {
    mounts::all(&volume(host, fork)).len()
}

/// The copy of a named volume in a snapshot; `None` if the snapshot is not here.
pub fn saved_mount(host: &Host, SavedPlan { snapshot, mount }: SavedPlan) -> Option<Saved> {
    let is_here = host.core().snapshots.complete.contains_key(&snapshot);
    is_here.then(|| mounts::of_mount(&Saved { snapshot, folder: folder_of(host, snapshot) }, mount))
}

/// Removes a snapshot that is reserved, after keeping its disks if it has an owner. If they cannot be kept,
/// it stays listed: that protects its copies in a thin pool, and the next check of the host tries again.
fn remove(host: &Host, id: VmId, owners: &[VmId]) {
    if let Err(error) = orphans::keep_disks(host, id, owners) {
        tracing::warn!(snapshot = %id, error = sentence(&error), "cannot give up a snapshot");
        return;
    }
    if let Err(error) = discard(host, id, &folder_of(host, id)) {
        tracing::warn!(snapshot = %id, error = sentence(&error), "cannot remove a snapshot");
    }
    host.core().snapshots.complete.remove(&id);
}
