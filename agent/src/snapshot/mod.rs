//! Snapshots of running VMs, for their forks: memory, devices and volumes at one moment.
//!
//! ```text
//! STATE/snapshots/BOOT/ID.OF.new/                      while it is being taken
//! STATE/snapshots/BOOT/ID/{state,memory,…}             once it is complete
//! STATE/snapshots/kept/ID/{state,memory,…}             once it is flushed to disk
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
//! snapshot stays unless a user removed the VM, and its disks are listed as kept volumes (`orphans`).
//!
//! The VMM writes state and memory to files that it may keep open, and whose pages are charged to its cgroup.
//! The agent copies them to files of its own. So the VMM cannot change what forks start from, the memory
//! limit of the VM applies again, and pages that its forks use are not charged to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use blixard_agent_api::{ForkPlan, Inactive, Phase, SavedPlan, VmPlan};
use blixard_vmm_api::VmId;

use crate::cgroup::CgroupError;
use crate::error::sentence;
use crate::host::snapshots::{Complete, Fate, Snapshots};
use crate::host::{Core, Host};
use crate::kept::KeptError;
use crate::steps::SnapshotState;
use crate::system::unix_ms;
use crate::vmm_call::CallError;
use crate::volume::{Saved, VolumeError};
use crate::{disks, durable};

mod capture;
mod mounts;
pub mod moved;
mod of_suspended;
mod orphans;
mod pool_copies;
#[cfg(test)]
mod tests;

pub use capture::{DiskCopy, copy_disks, flush_guest, take_written, while_paused};
pub use orphans::take_out;
pub use pool_copies::discard;

/// Largest size in bytes of the file that says since when a VM has not been planned.
const SINCE_BYTES_MAX: usize = 64;

const STATE: &str = "state";
const MEMORY: &str = "memory";
/// Why a snapshot was not taken or kept.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The parent does not run here.
    #[error("it is a fork of {0}, which does not run here")]
    NotRunning(VmId),
    /// The parent's memory is saved in a form from which no other VM can continue.
    #[error("it is a fork of {0}, which is suspended: resume it first")]
    Suspended(VmId),
    /// The parent has been started again.
    #[error("it is a fork of {0}, which has booted again since")]
    Restarted(VmId),
    /// The parent is not running yet, or its state is not known yet.
    #[error("it is a fork of {0}, which is not ready")]
    NotReady(VmId),
    /// The parent has named volumes, which belong to one VM at a time.
    #[error(
        "it is a fork of {0}, which mounts volumes: copy the volumes and create a VM that mounts the copies"
    )]
    HasVolumes(VmId),
    /// The parent's VMM did not carry out a request.
    #[error("cannot {operation}")]
    Vmm {
        /// The request that failed.
        operation: &'static str,
        /// Why it failed.
        #[source]
        source: CallError,
    },
    /// The parent's VMM wrote more than a VM of this size can have.
    #[error("its VMM wrote {length} bytes of {what}, the maximum is {most}")]
    TooLarge {
        /// Which file.
        what: &'static str,
        /// Its length.
        length: u64,
        /// Its maximum length.
        most: u64,
    },
    /// The parent's volume cannot be copied.
    #[error("cannot copy the volume of the VM")]
    Volume(#[source] VolumeError),
    /// A disk of a snapshot that is given up cannot be kept.
    #[error("cannot keep a disk of the snapshot")]
    Keep(#[source] KeptError),
    /// The memory limit of the parent's cgroup cannot be changed.
    #[error("cannot change the VM's memory limit for the snapshot")]
    Room(#[source] CgroupError),
    /// A file operation failed.
    #[error("cannot {operation}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

fn failed(operation: &'static str) -> impl Fn(io::Error) -> SnapshotError {
    move |source| SnapshotError::Io { operation, source }
}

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

/// Finds the snapshots that an earlier agent left, and removes unfinished ones. Returns the VMs that it was
/// copying when it died.
///
/// # Errors
/// The folder cannot be created or read.
pub fn load(host: &Host) -> io::Result<BTreeSet<VmId>> {
    let folders = [boot_folder(host), flushed_folder(host)];
    for own in &folders {
        durable::folder(own)?;
    }
    for boot in fs::read_dir(host.config.state.join("snapshots"))? {
        let path = boot?.path();
        if !folders.contains(&path) {
            for entry in fs::read_dir(&path)? {
                remove_leftover(host, &entry?)?;
            }
            durable::remove_folder(&path)?;
        }
    }
    let (mut complete, mut interrupted) = (BTreeMap::new(), BTreeSet::new());
    for (own, kept) in folders.iter().zip([false, true]) {
        for entry in fs::read_dir(own)? {
            let entry = entry?;
            let name = entry.file_name().into_string().unwrap_or_default();
            if let Ok(id) = name.parse() {
                let suspended = owners(&entry.path())?;
                let given_up = !suspended.is_empty() && !entry.path().join(MEMORY).try_exists()?;
                complete.insert(id, Complete { suspended, given_up, ..Complete::new(kept) });
                continue;
            }
            if name.ends_with(pool_copies::MARK) {
                continue;
            }
            interrupted.extend(name.split('.').nth(1).and_then(|of| of.parse::<VmId>().ok()));
            remove_leftover(host, &entry)?;
        }
    }
    let ids: Vec<VmId> = complete.keys().copied().collect();
    host.core().snapshots.complete = complete;
    // The first plan may adopt one of these disks.
    ids.into_iter().for_each(|id| orphans::list_again(host, id));
    pool_copies::find_unknown(host).map_err(|error| io::Error::other(sentence(&error)))?;
    pool_copies::clean(host);
    Ok(interrupted)
}

/// Removes a folder that is unfinished or from an earlier boot. Its name begins with its identity.
fn remove_leftover(host: &Host, entry: &fs::DirEntry) -> io::Result<()> {
    let name = entry.file_name();
    match name.to_str().and_then(|name| name.split('.').next()?.parse::<VmId>().ok()) {
        Some(id) => discard(host, id, &entry.path()),
        None if entry.file_type()?.is_dir() => durable::remove_folder(&entry.path()),
        None => durable::remove_file(&entry.path()),
    }
}

/// The folder of a copy of this VM that is not complete. If the agent dies, the next one finds there which VM
/// may still be paused.
pub fn unfinished(host: &Host, id: VmId, of: VmId) -> PathBuf {
    boot_folder(host).join(format!("{id}.{of}.new"))
}

/// Reserves these copies and the VM that is copied, if it runs, so that no other worker copies it. Returns
/// false if one does.
pub fn reserve(core: &mut Core, copies: &[VmId], of: Option<VmId>) -> bool {
    let busy = &mut core.snapshots.busy;
    let is_free = of.is_none_or(|of| !busy.contains(&of));
    if is_free {
        busy.extend(copies.iter().copied().chain(of));
    }
    is_free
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
            (_, Some(of)) if writes != disks::to_record(of) || !(with_volumes || of.mounts.is_empty()) => {
                return Err(SnapshotError::HasVolumes(fork.of));
            }
            (Some(Phase::Running), Some(of)) => Arc::clone(of),
            (Some(Phase::Paused), Some(of)) if of.inactive == Some(Inactive::Paused) => Arc::clone(of),
            _ => return Err(SnapshotError::NotReady(fork.of)),
        };
        core.snapshots.busy.extend([fork.snapshot, fork.of]);
        (of, phase == Some(Phase::Suspended))
    };
    let taken = make(host, fork, &of, is_suspended);
    let mut core = host.core();
    core.snapshots.busy.remove(&fork.snapshot);
    core.snapshots.busy.remove(&fork.of);
    if taken.is_ok() {
        core.snapshots.complete.insert(fork.snapshot, Complete::new(false));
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
    let kept = of_mounts.iter().chain([&saved]).try_for_each(|saved| host.volumes.keep_saved(saved));
    let moved = kept.map_err(SnapshotError::Volume).and_then(|()| {
        [STATE, MEMORY]
            .iter()
            .try_for_each(|name| File::open(from.join(name))?.sync_all())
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

/// The suspended VMs that continue from the snapshot in this folder.
fn owners(folder: &Path) -> io::Result<BTreeMap<VmId, u64>> {
    let mut owners = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if let Some(vm) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
            let text = durable::read_bounded(&entry.path(), SINCE_BYTES_MAX)?.unwrap_or_default();
            owners.insert(vm, String::from_utf8_lossy(&text).parse().unwrap_or(0));
        }
    }
    Ok(owners)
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

fn make(host: &Host, fork: &ForkPlan, of: &VmPlan, is_suspended: bool) -> Result<(), SnapshotError> {
    let fill = if is_suspended { of_suspended::copy } else { capture::capture };
    let complete = boot_folder(host).join(fork.snapshot.to_string());
    let unfinished = unfinished(host, fork.snapshot, fork.of);
    durable::folder(&unfinished).map_err(failed("create a folder for the snapshot"))?;
    let made = fill(host, Saved { snapshot: fork.snapshot, folder: unfinished.clone() }, of)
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

/// Removes snapshots that no VM names, and those that no fork has needed for a while. Running forks have the
/// memory open and keep it. The disks of a suspended VM that no user removed are listed.
pub fn clean(host: &Host) {
    let now = Instant::now();
    let (due, unnoted) = {
        let mut core = host.core();
        if core.plan.is_none() {
            return;
        }
        // For each snapshot that is named: whether a fork still needs it.
        let mut named: BTreeMap<VmId, bool> = BTreeMap::new();
        for (vm, plan) in &core.planned {
            let waits = core
                .vms
                .get(vm)
                .and_then(|entry| entry.recorded.as_ref())
                .is_none_or(|recorded| !recorded.ran);
            if let Some(fork) = plan.fork {
                *named.entry(fork.snapshot).or_default() |= waits;
            }
        }
        let suspended = core.planned.iter().filter_map(|(vm, plan)| {
            let recorded = core.vms.get(vm)?.recorded.as_ref()?;
            (recorded.suspended && !recorded.ran).then_some((plan.fork?.snapshot, *vm))
        });
        let suspended: Vec<(VmId, VmId)> = suspended.collect();
        let Core { snapshots: Snapshots { complete, busy, .. }, vms, .. } = &mut *core;
        let has_run = |vm: VmId| vms.get(&vm)?.recorded.as_ref().map(|recorded| recorded.ran);
        let unnoted = |(id, vm): &(VmId, VmId)| {
            complete.get(id).is_some_and(|complete| complete.flushed && !complete.suspended.contains_key(vm))
        };
        let unnoted: Vec<(VmId, VmId)> = suspended.into_iter().filter(unnoted).collect();
        let mut due: Vec<(VmId, Fate)> = vec![];
        // Skip snapshots that a worker is busy with.
        for (id, complete) in complete.iter_mut().filter(|(id, _)| !busy.contains(id)) {
            let fate = complete.check(named.get(id).copied(), now, has_run);
            let is_due = match fate {
                Fate::Needed => !complete.listed.is_empty(),
                Fate::Undecided => false,
                Fate::Forgotten(_) => complete.listed.is_empty(),
                Fate::Ends(_) => true,
            };
            due.extend(is_due.then_some((*id, fate)));
        }
        busy.extend(due.iter().map(|(id, _)| *id));
        (due, unnoted)
    };
    // An older agent kept these snapshots without noting the owner.
    for (id, vm) in unnoted {
        if let Err(error) = set_owner(host, id, vm, 0) {
            tracing::warn!(snapshot = %id, %vm, %error, "cannot note the owner of a snapshot");
        }
    }
    for (id, fate) in &due {
        match fate {
            Fate::Ends(owners) => remove(host, *id, owners),
            Fate::Forgotten(owners) => {
                if let Err(error) = orphans::list(host, *id, owners) {
                    tracing::warn!(snapshot = %id, error = sentence(&error), "cannot list the disks of a snapshot");
                }
            }
            Fate::Needed | Fate::Undecided => orphans::unlist(host, *id),
        }
        host.core().snapshots.busy.remove(id);
    }
    if !due.is_empty() {
        wake_forks(host, &mut host.core());
    }
    pool_copies::clean(host);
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
