//! Copies volumes as they are at one moment. While a VM writes to them, this works as for forks
//! ([`crate::snapshot`]): most is copied while the VM runs, the rest during a short pause.
//!
//! Originals are locked while they are copied, so that no VM starts to write to them.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::plan::VOLUME_BYTES_MAX;
use blixard_agent_api::{Problem, ProblemKind, VmPlan};
use blixard_vmm_api::VmId;

use super::attach::{self, writer_of};
use super::record::write_record;
use super::shared;
use crate::disk::Saved;
use crate::error::{refused, sentence};
use crate::host::{Core, Host};
use crate::record::projects_differ;
use crate::snapshot::{self, DiskCopy};
use crate::system::unix_ms;
use crate::vm_disks::{self, Disk};
use crate::volume_steps::{Next, Step};
use crate::{durable, kept};

/// How long a request waits for a volume that a thread is busy with, and how often it tries.
const BUSY_TIME_MAX: Duration = Duration::from_secs(60);
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// Volumes to copy, which no other thread copies or changes until this is dropped.
pub(super) struct Reserved<'a> {
    host: &'a Host,
    /// Identity of each copy, and its original as a disk. That has an id only if a running VM writes to it.
    pub copies: Vec<(VmId, Disk)>,
    /// The running VM that writes to the originals.
    pub writer: Option<VmId>,
}

/// If a VM ends within this time after a copy of its volumes has failed, its end was the reason.
const END_TIME_MAX: Duration = Duration::from_secs(1);

/// The volume that `of` stands for as the original of `copy`: a volume or kept disk, or the writable layer
/// of a VM.
fn original(host: &Host, core: &Core, copy: VmId, of: VmId) -> Result<VmId, String> {
    // The copies for an export and a restore are not in the plan.
    let project = core.planned_project(copy).or_else(|| core.planned_project(of)).unwrap_or_default();
    if projects_differ(core.recorded_project(of), project) {
        return Err(format!("its original {of} belongs to another project"));
    }
    if core.moves.is_incomplete(of) {
        return Err(format!("its original {of} has not arrived on this host"));
    }
    // The guest would stay paused until the request has timed out.
    if let Some(problem) = host.storages.image(of).and_then(|image| core.storages.problem(&image.pool)) {
        return Err(problem.to_owned());
    }
    if core.named.volumes.get(&of).is_some_and(|volume| volume.size_bytes.is_some()) || host.kept.contains(of)
    {
        return Ok(of);
    }
    if let Some(volume) = core.named.volumes.get(&of).filter(|volume| !volume.stored.is_current()) {
        return volume.failing.as_ref().map_or(Ok(of), |failing| Err(failing.reason.clone()));
    }
    // The disk of a VM that has left this host meanwhile.
    let left = || host.kept.last_of(of, project).filter(|_| !core.named.contains(of));
    let Some(entry) = core.vms.get(&of).filter(|_| !core.named.contains(of)) else {
        return left().ok_or_else(|| format!("its original {of} is not on this host"));
    };
    let of_plan = || core.planned.get(&of).and_then(|plan| vm_disks::planned(plan).into_iter().next());
    let top = if entry.vmm.is_running() {
        vm_disks::written(of, entry.named_volumes()).into_iter().next()
    } else {
        of_plan()
    };
    let volume = top.map_or(of, |disk| disk.volume);
    if volume == of && entry.observed.volume_bytes.is_none() {
        // One that is recorded is lost, and an older one must not take its place.
        let is_lost = entry.recorded.as_ref().is_some_and(|recorded| recorded.volume_bytes.is_some());
        let found = left().filter(|_| !is_lost);
        return found.ok_or_else(|| format!("the VM {} has no disk", core.name_of(of).unwrap_or_default()));
    }
    Ok(volume)
}

/// Whether a thread copies or changes the volume that `of` stands for as the original of `copy`.
pub fn is_locked(host: &Host, core: &Core, copy: VmId, of: VmId) -> bool {
    original(host, core, copy, of).is_ok_and(|volume| is_busy_with(core, volume))
}

fn is_busy_with(core: &Core, volume: VmId) -> bool {
    core.named.is_locked(volume) || core.named.volumes.get(&volume).is_some_and(|it| !it.stored.is_current())
}

/// The VM to which a volume belongs now: the one that writes to it, or would when it starts.
fn owner(core: &Core, volume: VmId) -> Option<VmId> {
    // A shared volume has no owner, so it is never copied together with the disks of a VM.
    if core.named.is_shared(volume) {
        return None;
    }
    let mounts = || core.planned.iter().find(|(_, plan)| writes(plan, volume)).map(|(vm, _)| *vm);
    let running = writer_of(core, volume).map(|(vm, _)| vm);
    running.or_else(|| core.vms.get(&volume).map(|_| volume)).or_else(mounts)
}

/// Whether a VM with this plan writes to a named volume.
fn writes(plan: &VmPlan, volume: VmId) -> bool {
    plan.mounts.iter().any(|mount| mount.volume.untyped() == volume && !mount.read_only)
}

/// The new volumes that are copied together with `id`, a copy of `of`: those whose originals are other disks
/// of the same VM. `id` is the first of them.
pub fn group(host: &Host, core: &Core, id: VmId, of: VmId) -> Vec<VmId> {
    let mut found = vec![id];
    let Ok(first) = original(host, core, id, of) else { return found };
    let Some(vm) = owner(core, first) else { return found };
    let mut originals = BTreeSet::from([first]);
    for other in core.named.pending.iter().filter(|other| **other != id && !core.named.is_locked(**other)) {
        if let Next::Step(Step::Copy(of)) = core.next_for_volume(host, *other)
            && core.named.moments.missed(*other).is_none()
            && let Ok(volume) = original(host, core, *other, of)
            && owner(core, volume) == Some(vm)
            && originals.insert(volume)
        {
            found.push(*other);
        }
    }
    found
}

impl<'a> Reserved<'a> {
    /// Reserves the originals of these copies, each given as copy and original. All originals belong to one
    /// VM, or there is only one. Returns `None` if another thread is busy with one of them.
    fn take(host: &'a Host, wanted: &[(VmId, VmId)]) -> Result<Option<Self>, String> {
        for (_, of) in wanted {
            snapshot::take_out(host, *of).map_err(|problem| problem.to_string())?;
        }
        let mut core = host.core();
        let mut copies = vec![];
        let mut writer = None;
        for (copy, of) in wanted {
            let volume = original(host, &core, *copy, *of)?;
            let (vm, disk) = writer_of(&core, volume).unzip();
            writer = writer.or(vm);
            // Without a VM, the name of the disk has no meaning.
            let disk = disk.unwrap_or_else(|| Disk { id: String::new(), volume, read_only: false });
            copies.push((*copy, disk));
        }
        let is_busy = |vm: &VmId| core.vms.get(vm).is_some_and(|entry| entry.busy);
        // A worker may be about to start a VM that writes to it.
        let starts = |volume| {
            is_busy(&volume) || core.planned.iter().any(|(vm, plan)| is_busy(vm) && writes(plan, volume))
        };
        let blocked =
            |disk: &Disk| is_busy_with(&core, disk.volume) || disk.id.is_empty() && starts(disk.volume);
        // The VMM refuses to pause until the agent has cancelled a move that has failed.
        let status = writer.and_then(|vm| core.vms.get(&vm)?.vmm.status());
        let migrates = status.is_some_and(|status| status.migration.is_some());
        if migrates || copies.iter().any(|(_, disk)| blocked(disk)) {
            return Ok(None);
        }
        let ids: Vec<VmId> = copies.iter().map(|(id, _)| *id).collect();
        if !snapshot::reserve(&mut core, &ids, writer) {
            return Ok(None);
        }
        core.named.locked.extend(copies.iter().map(|(_, disk)| disk.volume));
        Ok(Some(Self { host, copies, writer }))
    }

    /// Like [`Self::take`], but waits for a while.
    pub fn wait(host: &'a Host, wanted: &[(VmId, VmId)]) -> Result<Self, Problem> {
        let deadline = Instant::now() + BUSY_TIME_MAX;
        loop {
            let taken = Self::take(host, wanted);
            if let Some(reserved) = taken.map_err(|error| refused(ProblemKind::NotFound, error))? {
                return Ok(reserved);
            }
            if Instant::now() > deadline {
                let text = "the original is being copied or changed; try again later";
                return Err(refused(ProblemKind::NotNow, text));
            }
            thread::sleep(BUSY_PAUSE);
        }
    }

    /// Copies all, and passes each copy to `take` before it is removed.
    fn copy<T>(&self, mut take: impl FnMut(VmId, &Saved) -> Result<T, String>) -> Result<Vec<T>, String> {
        self.in_folders(|all| {
            self.fill(all)?;
            all.iter().map(|saved| take(saved.snapshot, saved)).collect()
        })
    }

    /// Calls `work` with a folder for each copy, and removes the folders afterwards.
    pub fn in_folders<T>(&self, work: impl FnOnce(&[Saved]) -> Result<T, String>) -> Result<T, String> {
        let saved = |(id, _): &(VmId, Disk)| {
            let folder = snapshot::unfinished(self.host, *id, self.writer.unwrap_or(*id));
            Saved { snapshot: *id, folder }
        };
        let all: Vec<Saved> = self.copies.iter().map(saved).collect();
        let created = all.iter().try_for_each(|saved| durable::folder_for_data(&saved.folder));
        let created = created.map_err(|e| format!("cannot create a folder for the copy: {e}"));
        let taken = created.and_then(|()| work(&all));
        for saved @ Saved { snapshot: id, folder } in &all {
            self.host.storages.discard(saved);
            if let Err(error) = snapshot::discard(self.host, *id, folder) {
                tracing::warn!(%error, path = %folder.display(), "cannot remove the folder of a copy");
            }
        }
        taken
    }

    fn fill(&self, all: &[Saved]) -> Result<(), String> {
        let copies = self.copies.iter().zip(all).map(|((_, disk), to)| DiskCopy { disk, to });
        let (resting, written): (Vec<_>, Vec<_>) = copies.partition(|copy| copy.disk.id.is_empty());
        for DiskCopy { disk, to } in resting {
            // A VM may run without a record of its volumes, if the ledger was lost.
            let unchanged = attach::open_unchanged(self.host, disk.volume);
            let is_shared = self.host.core().named.is_shared(disk.volume);
            let save = || self.host.disks.save(disk.volume, to).map_err(|error| sentence(&error));
            match unchanged {
                Ok(_locked) => save()?,
                Err(_) if is_shared => {
                    let saved = shared::mount(self.host, disk.volume).and_then(|it| it.while_frozen(save));
                    saved.map_err(|error| format!("cannot freeze its file system: {error}"))??;
                }
                Err(reason) => return Err(reason),
            }
        }
        let Some(vm) = self.writer else { return Ok(()) };
        snapshot::copy_disks(self.host, vm, &written).map_err(|error| sentence(&error))
    }
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        let ids: Vec<VmId> = self.copies.iter().map(|(id, _)| *id).collect();
        snapshot::release_reserved(self.host, &ids, self.writer);
        let originals: Vec<VmId> = self.copies.iter().map(|(_, disk)| disk.volume).collect();
        self.host.unlock_volumes(&originals);
    }
}

/// A new volume that is a copy.
#[derive(Debug)]
pub struct Created {
    /// Identity.
    pub id: VmId,
    /// Size in bytes.
    pub size_bytes: u64,
    /// The moment of its data, in milliseconds of Unix time.
    pub at_ms: u64,
}

/// Creates named volumes as copies of others at one moment. Each is given with its original.
///
/// # Errors
/// Why it is not possible now, as one sentence.
pub fn create(host: &Host, wanted: &[(VmId, VmId)]) -> Result<Vec<Created>, String> {
    let create = |reserved: &Reserved<'_>| {
        for (id, disk) in &reserved.copies {
            inherit_mark(host, *id, disk.volume)?;
        }
        let mut moment = None;
        reserved.copy(|id, saved| {
            let at_ms = *moment.get_or_insert_with(unix_ms);
            let size_bytes = host.disks.adopt(saved, id).map_err(|error| sentence(&error))?;
            Ok(Created { id, size_bytes, at_ms })
        })
    };
    let reserve = || Reserved::wait(host, wanted).map_err(|problem| problem.message);
    let reserved = reserve()?;
    let (created, writer) = (create(&reserved), reserved.writer);
    drop(reserved);
    match (created, writer) {
        (Err(reason), Some(vm)) if has_ended_soon(host, vm, &reason) => create(&reserve()?),
        (created, _) => created,
    }
}

/// Whether a VM ends soon after a copy of its volumes has failed. The copy is then worth another attempt.
pub(super) fn has_ended_soon(host: &Host, vm: VmId, reason: &str) -> bool {
    let has_ended = |core: &Core| core.vms.get(&vm).is_none_or(|entry| !entry.vmm.is_running());
    let ended = host.wait_for(Instant::now() + END_TIME_MAX, has_ended);
    if ended {
        tracing::info!(%vm, reason, "the VM has ended while its disk was copied, so the stopped disk is copied");
    }
    ended
}

/// Records whether a copy that is planned as shared may be that. Its original must be reserved.
fn inherit_mark(host: &Host, id: VmId, of: VmId) -> Result<(), String> {
    let plan = host.core().named.volumes.get(&id).and_then(|volume| volume.plan.clone());
    if !plan.is_some_and(|plan| plan.shared) {
        return Ok(());
    }
    let is_named = host.core().named.is_shared(of);
    let is_clean = host.disks.open_to_read(id).is_err();
    write_record(host, id, true, is_clean && (is_named || host.kept.is_shared(of)))
}

/// Copies a volume and opens the copy, which is removed when the descriptor is closed.
///
/// # Errors
/// There is no such volume, or it cannot be copied.
pub fn export(host: &Host, of: VmId) -> Result<OwnedFd, Problem> {
    let failed = |error: String| refused(ProblemKind::Host, error);
    host.core().check_not_moving(of)?;
    let copy = kept::new_id().map_err(|e| failed(e.to_string()))?;
    let reserved = Reserved::wait(host, &[(copy, of)])?;
    let opened = reserved.copy(|_, saved| host.disks.open_saved(saved).map_err(|error| sentence(&error)));
    opened.map_err(failed)?.pop().ok_or_else(|| failed("the copy is missing".into()))
}

/// Puts a copy of a volume in the place of the disk of a VM that does not run.
///
/// # Errors
/// There is no such volume or VM, the VM runs, or the volume cannot be copied. If the host fails halfway, the
/// copy is among the kept disks.
pub fn restore(host: &Host, of: VmId, vm: VmId) -> Result<(), Problem> {
    let failed = |error: String| refused(ProblemKind::Host, error);
    check_restorable(host, vm)?;
    host.core().check_not_moving(of)?;
    let id = kept::new_id().map_err(|e| failed(e.to_string()))?;
    let reserved = Reserved::wait(host, &[(id, of)])?;
    reserved
        .copy(|id, saved| kept::put(host, id, of, vm, saved).map_err(|e| sentence(&e)))
        .map_err(failed)?;
    // The original may be the disk of this VM.
    drop(reserved);
    kept::attach_copy(host, id, vm)
}

/// Like [`restore`], with a copy of a file. The disk grows to its planned size when the VM starts.
///
/// # Errors
/// There is no such VM, it runs, or the file is unsuitable or cannot be copied.
pub fn import_disk(host: &Host, vm: VmId, file: &File) -> Result<(), Problem> {
    let failed = |error: String| refused(ProblemKind::Host, error);
    let data = file.metadata().map_err(|e| failed(format!("cannot read the file: {e}")))?;
    if !data.is_file() || !(1..=VOLUME_BYTES_MAX).contains(&data.len()) {
        let text = format!("a regular file with 1 to {VOLUME_BYTES_MAX} bytes is needed");
        return Err(refused(ProblemKind::Invalid, text));
    }
    check_restorable(host, vm)?;
    let id = kept::new_id().map_err(|e| failed(e.to_string()))?;
    let size_bytes = data.len().next_multiple_of(1 << 20);
    kept::put_file(host, id, vm, file, size_bytes).map_err(|e| failed(sentence(&e)))?;
    kept::attach_copy(host, id, vm)
}

/// Refuses a VM that cannot get another disk of its own.
fn check_restorable(host: &Host, vm: VmId) -> Result<(), Problem> {
    let core = host.core();
    let (Some(plan), Some(entry)) = (core.planned.get(&vm), core.vms.get(&vm)) else {
        return Err(refused(ProblemKind::NotFound, format!("no VM {vm} here")));
    };
    core.check_not_moving(vm)?;
    if core.saved(vm).is_some() {
        return Err(refused(
            ProblemKind::NotNow,
            format!("the VM {} is suspended: stop it first", plan.name),
        ));
    }
    // This only saves a needless copy. `attach_copy` checks the phase, and waits for that of a new VM.
    if entry.vmm.is_running() {
        let text = format!("the VM {} runs: stop it first", plan.name);
        return Err(refused(ProblemKind::NotNow, text));
    }
    if vm_disks::planned(plan).first().is_some_and(|disk| disk.volume != vm) {
        let text = format!("the root of the VM {} is on a named volume: mount a copy instead", plan.name);
        return Err(refused(ProblemKind::Invalid, text));
    }
    Ok(())
}
