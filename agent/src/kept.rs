//! Kept disks: their VMs have left this host, and no user asked to delete them. Each is kept under an
//! identity of its own.
//!
//! ```text
//! volumes/VMID ── renamed ──► volumes/ID, described by STATE/kept/ID.json
//! ```
//!
//! The description is written first and removed last, so a renamed volume always has one. A description
//! without a disk is left from an interrupted step. It has no meaning and is removed when it is old. The
//! ledger does not list kept disks.
//!
//! A kept disk may be the only copy of a user's data, so it is deleted only on request. That includes
//! disks without any record, which keep their identity and have no description.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::{Epoch, KeptDisk, Phase, Problem, ProblemKind, ProjectName, ProjectStr, Run};
use blixard_vmm_api::VmId;

use crate::disk::{DiskError, Saved};
use crate::error::{refused, sentence};
use crate::failure::Failure;
use crate::host::Host;
use crate::host::age::is_old;
use crate::host::kept::State;
use crate::host::named::NAMED_EPOCH;
use crate::record::{Record, Recorded};
use crate::system::unix_ms;
use crate::vm::Vm;
use crate::{copy_files, durable, upgrade};

/// How long to wait for a VM that a worker is handling, and how often to check it.
const CLAIM_TIME_MAX: Duration = Duration::from_secs(5);
const CLAIM_PAUSE: Duration = Duration::from_millis(10);
/// Largest size of a description in bytes.
const FILE_BYTES_MAX: usize = 4096;

/// Why a disk was not kept or given back.
#[derive(Debug, thiserror::Error)]
pub enum KeptError {
    /// Its description cannot be read, written or removed.
    #[error("cannot {operation} the description of a kept volume")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The disk itself cannot be renamed or deleted.
    #[error("cannot rename the volume")]
    Volume(#[source] DiskError),
    /// A file cannot be copied to a new disk.
    #[error("cannot import the disk")]
    Import(#[source] DiskError),
}

fn failed(operation: &'static str) -> impl Fn(io::Error) -> KeptError {
    move |source| KeptError::Io { operation, source }
}

fn folder(host: &Host) -> PathBuf {
    host.config.state.join("kept")
}

fn description(host: &Host, id: VmId) -> PathBuf {
    folder(host).join(format!("{id}.json"))
}

/// A new identity for a disk.
///
/// # Errors
/// There are no random numbers.
pub fn new_id() -> io::Result<VmId> {
    let mut random = [0; 16];
    getrandom::fill(&mut random)?;
    Ok(VmId::from_parts(unix_ms(), u128::from_le_bytes(random)))
}

/// Finds the disks that earlier agents kept. `sizes` has the sizes of all disks.
///
/// # Errors
/// The folder cannot be created or read.
pub fn load(host: &Host, sizes: &BTreeMap<VmId, u64>) -> io::Result<()> {
    durable::folder(&folder(host))?;
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder(host))? {
        let path = entry?.path();
        let text = durable::read_bounded(&path, FILE_BYTES_MAX).ok().flatten().unwrap_or_default();
        let named = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".json")?.parse().ok());
        let volume = serde_json::from_slice::<KeptDisk>(&text).ok().filter(|v| Some(v.id) == named);
        let Some(volume) = volume else {
            // Its disk is then reported as one that belongs to no VM.
            tracing::warn!(path = %path.display(), "not a valid description of a kept volume");
            continue;
        };
        if let Some(size_bytes) = sizes.get(&volume.id) {
            found.insert(volume.id, (KeptDisk { size_bytes: *size_bytes, ..volume }, State::Here));
        } else if is_old(volume.since_ms, unix_ms()) {
            durable::remove_file(&path)?;
        }
    }
    *host.kept.disks() = found;
    Ok(())
}

/// Turns a saved copy of `of` into the kept disk `id`, as if it came from `vm`. It is reserved for
/// [`attach_copy`], because a VM without a disk would take it for its own.
///
/// # Errors
/// See [`KeptError`].
pub fn put(host: &Host, id: VmId, of: VmId, vm: VmId, saved: &Saved) -> Result<(), KeptError> {
    // The copy may be older than the VM's present image. If its own is unknown, the next plan names one.
    let image = host.core().plan.as_ref().and_then(|plan| plan.disk_images.get(&of).copied());
    let volume = KeptDisk { image, shared: false, diverged: false, ..describe(host, id, vm) };
    put_in_state(host, volume, State::Leaving, || host.disks.adopt(saved, id).map_err(KeptError::Volume))
}

/// Like [`put`], with a disk of this size that begins with the content of a file.
///
/// # Errors
/// See [`KeptError`].
pub fn put_file(host: &Host, id: VmId, vm: VmId, file: &fs::File, size_bytes: u64) -> Result<(), KeptError> {
    let volume = KeptDisk { image: None, shared: false, diverged: false, ..describe(host, id, vm) };
    let fill = || host.disks.import(id, size_bytes, file).map(|()| size_bytes).map_err(KeptError::Import);
    put_in_state(host, volume, State::Leaving, fill)
}

/// Turns a saved copy into the kept disk with this description.
///
/// # Errors
/// See [`KeptError`].
pub fn put_as(host: &Host, volume: KeptDisk, saved: &Saved) -> Result<(), KeptError> {
    let id = volume.id;
    put_in_state(host, volume, State::Here, || host.disks.adopt(saved, id).map_err(KeptError::Volume))
}

/// Gives the disk `from` the identity of the kept disk with this description.
///
/// # Errors
/// See [`KeptError`].
pub fn put_renamed(host: &Host, volume: KeptDisk, from: VmId) -> Result<(), KeptError> {
    let id = volume.id;
    put_in_state(host, volume, State::Here, || copy_files::rename(host, from, id).map_err(KeptError::Volume))
}

/// Adds a kept disk. `create` creates its data, and returns the size in bytes.
fn put_in_state(
    host: &Host,
    volume: KeptDisk,
    state: State,
    create: impl FnOnce() -> Result<u64, KeptError>,
) -> Result<(), KeptError> {
    let id = volume.id;
    write_description(host, &volume)?;
    let adopted = create();
    // Each attempt has a new identity, so descriptions would pile up while the failure lasts.
    if adopted.is_err() && host.disks.list().is_ok_and(|volumes| !volumes.contains_key(&id)) {
        durable::remove_file(&description(host, id)).map_err(failed("remove"))?;
    }
    let size_bytes = adopted?;
    host.kept.disks().insert(id, (KeptDisk { size_bytes, ..volume }, state));
    host.kept_changed();
    Ok(())
}

fn write_description(host: &Host, volume: &KeptDisk) -> Result<(), KeptError> {
    let text = upgrade::kept::description(volume).map_err(|e| failed("write")(e.into()))?;
    durable::replace(&description(host, volume.id), &text).map_err(failed("write"))
}

/// Takes the disk from a VM that does not run, and keeps it. `vm` may also be a named volume. Returns the
/// identity of the kept disk; `None` if there is no disk.
///
/// # Errors
/// See [`KeptError`]. The disk then still belongs to the VM or is kept already. Calling this again finishes
/// the job.
pub fn keep(host: &Host, vm: VmId) -> Result<Option<VmId>, KeptError> {
    let volume = begin(host, vm)?;
    let id = volume.id;
    write_description(host, &volume)?;
    let renamed = host.disks.rename(vm, volume.id).map_err(KeptError::Volume)?;
    if let Some(size_bytes) = renamed {
        if !volume.vm_removed && host.core().planned_project(vm).is_none() {
            tracing::warn!(%vm, name = volume.name, id = %volume.id, "{}", advice(&volume));
        } else {
            tracing::info!(%vm, id = %volume.id, "its volume is kept");
        }
        host.kept.disks().insert(volume.id, (KeptDisk { size_bytes, ..volume }, State::Here));
        host.kept_changed();
        return Ok(Some(id));
    }
    host.kept.disks().remove(&id);
    durable::remove_file(&description(host, id)).map(|()| None).map_err(failed("remove"))
}

/// Why a VM or named volume has left although no user removed it, and how to get its data back.
fn advice(volume: &KeptDisk) -> String {
    let id = volume.id;
    if volume.epoch == NAMED_EPOCH {
        return format!(
            "the cluster no longer knows the volume. It is kept until you remove it: see `blixard volume ls \
             --kept`, and `blixard volume adopt {id}` to use it again"
        );
    }
    format!(
        "the VM has ended, because the cluster no longer runs it on this host. Its disk is kept: see \
         `blixard volume ls --kept`, and `blixard volume attach {id} VM` to use it again"
    )
}

/// The description of a VM's disk. After an interrupted attempt this is the same one again.
fn begin(host: &Host, vm: VmId) -> Result<KeptDisk, KeptError> {
    let again = {
        let volumes = host.kept.disks();
        let arriving = |(volume, state): &&(KeptDisk, State)| volume.vm == vm && *state == State::Arriving;
        volumes.values().find(arriving).map(|(volume, _)| volume.clone())
    };
    if let Some(volume) = again {
        return Ok(volume);
    }
    let id = new_id().map_err(failed("find a name for"))?;
    let volume = describe(host, id, vm);
    host.kept.disks().insert(id, (volume.clone(), State::Arriving));
    Ok(volume)
}

/// The description of a disk that comes from `vm`, a VM or a named volume.
fn describe(host: &Host, id: VmId, vm: VmId) -> KeptDisk {
    let core = host.core();
    let entry = core.vms.get(&vm);
    let recorded = entry.and_then(|entry| entry.recorded.as_ref());
    KeptDisk {
        id,
        vm,
        name: core.name_of(vm).unwrap_or_default().to_owned(),
        project: core.recorded_project(vm).to_owned(),
        epoch: recorded.map(|recorded| recorded.epoch).unwrap_or_default(),
        size_bytes: entry.and_then(|entry| entry.observed.volume_bytes).unwrap_or_default(),
        since_ms: unix_ms(),
        went_back: core.planned.get(&vm).and_then(|plan| plan.fork).is_some_and(|fork| fork.of == vm),
        vm_removed: core.keep_plan(vm).is_some(),
        diverged: core.plan.as_ref().is_some_and(|plan| plan.standby.diverged.contains(&vm)),
        image: recorded.and_then(|recorded| recorded.image),
        shared: recorded.is_none() && core.named.is_shared(vm),
    }
}

/// Gives a kept disk another identity, such as that of a VM that has no disk. Returns its size in bytes.
fn rename(host: &Host, id: VmId, vm: VmId) -> Result<Option<u64>, KeptError> {
    let size_bytes = host.disks.rename(id, vm).map_err(KeptError::Volume)?;
    host.kept.disks().remove(&id);
    host.kept_changed();
    if let Err(error) = durable::remove_file(&description(host, id)) {
        tracing::warn!(%id, %error, "cannot remove the description of a volume that is no longer kept");
    }
    Ok(size_bytes)
}

/// Gives a VM that is back in the same placement and project its kept disk. Returns the size in bytes;
/// `None` if there is none.
///
/// # Errors
/// See [`KeptError`].
pub fn return_to_vm(
    host: &Host,
    vm: VmId,
    epoch: Epoch,
    project: &ProjectStr,
) -> Result<Option<u64>, KeptError> {
    host.kept.newest_of(vm, epoch, project).map_or(Ok(None), |id| give_back(host, id, vm))
}

/// Like [`return_to_vm`], for the kept disk `id`.
///
/// # Errors
/// See [`KeptError`].
pub fn give_back(host: &Host, id: VmId, vm: VmId) -> Result<Option<u64>, KeptError> {
    if host.kept.reserve(id).is_err() {
        return Ok(None);
    }
    tracing::info!(%vm, %id, "the VM is back and gets its kept volume");
    let given = rename(host, id, vm);
    host.kept.set(id, State::Here);
    given
}

/// Changes a kept disk while no other thread can delete or attach it.
fn change_reserved(
    host: &Host,
    id: VmId,
    change: impl FnOnce(KeptDisk) -> Result<(), KeptError>,
) -> Result<(), Problem> {
    let changed = change(host.kept.reserve(id)?);
    host.kept.set(id, State::Here);
    changed.map_err(|error| refused(ProblemKind::Host, sentence(&error)))?;
    host.kept_changed();
    Ok(())
}

/// Gives a kept disk a new identity. A client has chosen its old one for a VM or named volume, which would
/// otherwise have this disk. A disk without a record is handed to the next plan instead, because that plan
/// lists its owner.
///
/// # Errors
/// The disk is in use, or cannot be renamed.
pub fn free_id(host: &Host, id: VmId) -> Result<(), Problem> {
    change_reserved(host, id, |volume| {
        if volume.is_stray() {
            host.core().strays.insert(id, volume.size_bytes);
            host.kept.disks().remove(&id);
            return Ok(());
        }
        let renamed = KeptDisk { id: new_id().map_err(failed("find a name for"))?, ..volume };
        write_description(host, &renamed)?;
        if rename(host, id, renamed.id)?.is_some() {
            tracing::warn!(%id, new = %renamed.id, "renamed a kept volume whose id is planned");
            host.kept.disks().insert(renamed.id, (renamed, State::Here));
        }
        Ok(())
    })
}

/// Lets a named volume of this project get a kept disk, also one that has diverged.
///
/// # Errors
/// There is none, it is in use, or its description cannot be written.
pub fn assign(host: &Host, id: VmId, project: ProjectName) -> Result<(), Problem> {
    change_reserved(host, id, |volume| {
        let moved = KeptDisk { project, diverged: false, ..volume };
        write_description(host, &moved)?;
        tracing::info!(%id, project = moved.project.as_str(), "moved a kept volume to another project");
        host.kept.disks().insert(id, (moved, State::Leaving));
        Ok(())
    })
}

/// Deletes a kept disk.
///
/// # Errors
/// There is none, or it cannot be deleted.
pub fn delete(host: &Host, id: VmId) -> Result<(), Problem> {
    delete_reserved(host, &host.kept.reserve(id)?)
}

fn delete_reserved(host: &Host, volume: &KeptDisk) -> Result<(), Problem> {
    let id = volume.id;
    let deleted = host.disks.remove(id).map_err(|e| sentence(&e)).and_then(|()| {
        let path = description(host, id);
        durable::remove_file(&path).map_err(|e| format!("cannot remove {}: {e}", path.display()))
    });
    if let Err(error) = deleted {
        host.kept.set(id, State::Here);
        return Err(refused(ProblemKind::Host, error));
    }
    tracing::info!(%id, vm = %volume.vm, name = volume.name, "deleted a kept volume");
    host.kept.disks().remove(&id);
    host.kept_changed();
    Ok(())
}

/// Attaches a kept disk to a VM that does not run. The VM's current disk becomes a kept one instead.
///
/// # Errors
/// The disk or the VM is missing or in use. If the agent dies halfway, the VM has no disk and does not
/// start until this is called again.
pub fn attach(host: &Host, id: VmId, vm: VmId) -> Result<(), Problem> {
    let attached = attach_reserved(host, &host.kept.reserve(id)?, vm);
    host.kept.set(id, State::Here);
    attached
}

/// Attaches the copy of [`put`] like [`attach`], and deletes it if that fails.
///
/// # Errors
/// See [`attach`].
pub fn attach_copy(host: &Host, id: VmId, vm: VmId) -> Result<(), Problem> {
    let find = || host.kept.disks().get(&id).map(|(volume, _)| volume.clone());
    let copy = find().ok_or_else(|| refused(ProblemKind::Host, format!("the copy {id} is gone")))?;
    attach_reserved(host, &copy, vm).inspect_err(|_| {
        if let Some(Err(problem)) = find().map(|left| delete_reserved(host, &left)) {
            tracing::warn!(%id, %problem, "cannot delete the copy of a volume that was not attached");
        }
    })
}

fn attach_reserved(host: &Host, volume: &KeptDisk, vm: VmId) -> Result<(), Problem> {
    claim_soon(host, vm).and_then(|()| {
        let swapped = exchange(host, volume, vm);
        let mut core = host.core();
        if let Some(entry) = core.vms.get_mut(&vm) {
            entry.busy = false;
        }
        core.dirty.insert(vm);
        host.refresh(&mut core, vm);
        host.wake.notify_one();
        swapped.map_err(|failure| refused(ProblemKind::Host, failure.reason))
    })
}

/// Claims a VM. Waits a few seconds for a worker that is handling it.
fn claim_soon(host: &Host, vm: VmId) -> Result<(), Problem> {
    let deadline = Instant::now() + CLAIM_TIME_MAX;
    while !claim(host, vm)? {
        if Instant::now() > deadline {
            let text = format!("VM {vm}: the agent is busy with it; try again later");
            return Err(refused(ProblemKind::NotNow, text));
        }
        thread::sleep(CLAIM_PAUSE);
    }
    Ok(())
}

/// Claims a VM like a worker does, if it can get another disk. Returns false while a thread is handling it
/// or its disk.
fn claim(host: &Host, vm: VmId) -> Result<bool, Problem> {
    let not_now = |why: &str| Err(refused(ProblemKind::NotNow, format!("VM {vm}: {why}")));
    let mut core = host.core();
    host.refresh(&mut core, vm);
    let (Some(plan), true) = (core.planned.get(&vm).cloned(), core.vms.contains_key(&vm)) else {
        return Err(refused(ProblemKind::NotFound, format!("no VM {vm} here")));
    };
    core.check_not_moving(vm)?;
    if core.saved(vm).is_some() {
        return not_now("it is suspended: stop it first");
    }
    if core.named.is_locked(vm) {
        return Ok(false);
    }
    let Some(entry) = core.vms.get_mut(&vm) else { return not_now("it is not here") };
    // A VM that was just created counts as stopped only once a worker has recorded it.
    if entry.recorded.is_none() && plan.run != Run::Running {
        return Ok(false);
    }
    let stopped = matches!(entry.reported_phase(), Some(Phase::Stopped | Phase::Failed));
    if entry.vmm.is_running() || !stopped {
        return not_now("only a stopped VM can get another volume: stop it first");
    }
    // If its start has failed, for example because the snapshot is gone, another disk is the way out.
    let has_tried = |recorded: &Recorded| recorded.ran || recorded.end.is_some();
    if plan.fork.is_some() && !entry.recorded.as_ref().is_some_and(has_tried) {
        return not_now("it is a fork that starts with the volume of its snapshot: start it first");
    }
    Ok(!std::mem::replace(&mut entry.busy, true))
}

fn exchange(host: &Host, volume: &KeptDisk, vm: VmId) -> Result<(), Failure> {
    let previous = keep(host, vm).map_err(|error| Failure::temporary(&error))?;
    host.change(vm, Vm::lost_volume);
    let recorded = host.core().vms.get(&vm).and_then(|entry| entry.recorded.clone()).unwrap_or_default();
    let given = give(host, volume, vm, recorded.clone());
    if let (Err(_), Some(id)) = (&given, previous)
        && let Err(failure) = undo(host, id, vm, &recorded)
    {
        tracing::warn!(%vm, reason = failure.reason, "cannot give the VM its previous disk back");
    }
    given
}

/// Returns the kept disk `id` to its VM after a failed exchange.
fn undo(host: &Host, id: VmId, vm: VmId, before: &Recorded) -> Result<(), Failure> {
    if let Some(size_bytes) = give_back(host, id, vm).map_err(|error| Failure::temporary(&error))? {
        host.change(vm, |entry| entry.got_volume(size_bytes));
        host.record(before.admission(vm))?;
    }
    Ok(())
}

/// Gives a kept disk to a VM that has none.
fn give(host: &Host, volume: &KeptDisk, vm: VmId, recorded: Recorded) -> Result<(), Failure> {
    let wrong = |error: KeptError| Failure::temporary(&error);
    // From now on the disk holds a user's data, even if no VMM of this VM has ever run.
    host.record(Recorded { ran: true, image: volume.image, ..recorded }.admission(vm))?;
    let given = rename(host, volume.id, vm).map_err(wrong)?;
    let size_bytes = given.ok_or_else(|| Failure::new(format!("the volume {} is gone", volume.id), false))?;
    host.change(vm, |entry| entry.got_volume(size_bytes));
    // A refusal would tell the node that the VM has not got the disk.
    if let Err(error) = host.record(Record::Volume { vm, size_bytes, spare: None }) {
        tracing::warn!(%vm, %error, "cannot record the size of the attached volume");
    }
    tracing::info!(%vm, id = %volume.id, "attached a kept volume");
    Ok(())
}

#[cfg(test)]
#[path = "kept_test.rs"]
mod tests;
