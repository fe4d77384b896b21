//! Carries out the steps for named volumes. Copying may take long, so it takes no worker away from VMs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::{NamedVolumePlan, Problem, ProblemKind, ProjectName, ProjectStr};
use blixard_vmm_api::VmId;

use super::record::{Record, folder, record, write_record};
use super::{attach, copying, shared, stored};
use crate::disk::DiskError;
use crate::error::{refused, sentence};
use crate::failure::Failure;
use crate::host::named::{NAMED_EPOCH, Volume};
use crate::host::{Core, Host, HostCheck};
use crate::vm::Failing;
use crate::volume_steps::{Next, Step};
use crate::{copy_files, durable, kept, snapshot};

/// Largest record in bytes.
const FILE_BYTES_MAX: usize = 4096;
/// How long an import waits until the agent knows whether its image exists.
const LOOK_TIME_MAX: Duration = Duration::from_secs(30);

/// Finds the volumes that earlier agents recorded. `sizes` has the sizes of all volumes. Removes those that
/// an agent was creating when it died, if the plan no longer lists them. It ignores each disk for which
/// `is_of_vm` holds.
///
/// # Errors
/// The folder cannot be created or read, or a record cannot be removed.
pub fn load(host: &Host, sizes: &mut BTreeMap<VmId, u64>, is_of_vm: impl Fn(VmId) -> bool) -> io::Result<()> {
    durable::folder(&folder(host))?;
    let is_unplanned = |id| {
        let core = host.core();
        core.plan.is_some() && !core.named.contains(id)
    };
    let (mut recorded, mut marked) = (vec![], vec![]);
    for entry in fs::read_dir(folder(host))? {
        let path = entry?.path();
        let text = durable::read_bounded(&path, FILE_BYTES_MAX).ok().flatten().unwrap_or_default();
        match serde_json::from_slice::<Record>(&text) {
            Ok(found) if path == record(host, found.id) => {
                marked.extend((found.shared && !is_of_vm(found.id)).then_some(found.id));
                if !found.unfinished {
                    recorded.push((found.id, found.name, found.project));
                } else if is_of_vm(found.id) {
                    // The volume was never created, and a VM has got its id since.
                    durable::remove_file(&path)?;
                } else if is_unplanned(found.id) {
                    // If this fails, it is reported as a volume without a record, and the next start tries
                    // again. VMs need the agent more.
                    if let Err(error) = host.disks.remove(found.id) {
                        let reason = sentence(&error);
                        tracing::warn!(volume = %found.id, reason, "cannot remove an incomplete volume");
                        continue;
                    }
                    durable::remove_file(&path)?;
                    sizes.remove(&found.id);
                    tracing::info!(volume = %found.id, "removed a volume that was not complete");
                }
            }
            // If the plan lists the volume, it is recorded again. If not, it is reported.
            _ => tracing::warn!(path = %path.display(), "not a valid record of a named volume"),
        }
    }
    let others = sizes.iter().map(|(id, size_bytes)| (*id, *size_bytes)).filter(|(id, _)| !is_of_vm(*id));
    host.core().named.observe(recorded, &others.collect());
    for id in marked {
        host.core().named.volumes.entry(id).and_modify(|volume| volume.shared = true);
    }
    shared::thaw_all(host);
    Ok(())
}

/// Starts a thread for each volume that has steps, and one for copies that belong together.
pub fn dispatch(host: &Arc<Host>, core: &mut Core) {
    // Before the first plan arrives we cannot know which volumes to keep.
    if core.plan.is_none() {
        return;
    }
    let now = Instant::now();
    let pending: Vec<VmId> = core.named.pending.iter().copied().collect();
    stored::expect_copies(host, core, &pending);
    for id in pending {
        if core.named.is_locked(id) || !core.named.has_worker_for(id) || core.waits_for_vm(id) {
            continue;
        }
        let step = match core.next_for_volume(host, id) {
            Next::Step(step) => step,
            Next::Wait => continue,
            Next::Nothing | Next::Lost | Next::Import => {
                settle(host, core, id);
                continue;
            }
        };
        let failing = core.named.volumes.get(&id).and_then(|volume| volume.failing.as_ref());
        if failing.is_some_and(|failing| failing.retry_at > now) {
            continue;
        }
        if let (Step::Copy(_), Some(reason)) = (step, core.named.moments.missed(id)) {
            core.note_failure(id, Failure::permanent(reason));
            core.named.pending.remove(&id);
            core.check_users_of(&[id]);
            host.notify_report();
            continue;
        }
        let ids = match step {
            // Another thread is busy with the original. This is not a failure, and that thread wakes this
            // loop when it is done.
            Step::Copy(of) if copying::is_locked(host, core, id, of) => continue,
            Step::Copy(of) => copying::group(host, core, id, of),
            Step::Restore(saved) if awaits_fork(core, saved.snapshot) => continue,
            _ => vec![id],
        };
        core.named.locked.extend(&ids);
        let needs_storage = core.named.needs_storage(id);
        *core.named.workers(needs_storage) += 1;
        let (shared, theirs) = (Arc::clone(host), ids.clone());
        let spawned =
            thread::Builder::new().name("volume".into()).spawn(move || work(&shared, &theirs, needs_storage));
        if let Err(error) = spawned {
            *core.named.workers(needs_storage) -= 1;
            for id in &ids {
                core.named.locked.remove(id);
                core.note_failure(*id, format!("cannot start a thread: {error}").into());
            }
        }
    }
}

/// Whether a fork has yet to take this snapshot, or a worker is busy with it. Both then wake the loop.
fn awaits_fork(core: &Core, snapshot: VmId) -> bool {
    let mut forks = core.planned.values().filter(|vm| !vm.mounts.is_empty());
    (core.snapshots.busy.contains(&snapshot) || !core.snapshots.complete.contains_key(&snapshot))
        && forks.any(|vm| vm.fork.is_some_and(|fork| fork.snapshot == snapshot && fork.of != vm.vm))
}

/// Notes that a volume has no more steps.
fn settle(host: &Host, core: &mut Core, id: VmId) {
    let lost = core.next_for_volume(host, id) == Next::Lost;
    core.named.pending.remove(&id);
    let Some(volume) = core.named.volumes.get_mut(&id) else { return };
    let changed = volume.lost != lost || volume.plan.is_none();
    (volume.lost, volume.failing) = (lost, None);
    // A deleted image stays known, so that the next plan does not have it deleted again.
    if volume.plan.is_none() && !volume.stored.is_used() {
        core.named.volumes.remove(&id);
    }
    if lost {
        tracing::error!(volume = %id, "a named volume is missing");
    }
    if changed {
        core.check_users_of(&[id]);
        core.count_change();
        host.notify_report();
    }
}

fn work(host: &Host, ids: &[VmId], needs_storage: bool) {
    copy(host, ids);
    for id in ids {
        finish(host, *id);
    }
    *host.core().named.workers(needs_storage) -= 1;
    host.unlock_volumes(ids);
}

/// Creates those of these volumes that are copies.
fn copy(host: &Host, ids: &[VmId]) {
    let wanted: Vec<(VmId, VmId)> = {
        let core = host.core();
        let copy = |id: &VmId| match core.next_for_volume(host, *id) {
            Next::Step(Step::Copy(of)) => Some((*id, of)),
            _ => None,
        };
        ids.iter().filter_map(copy).collect()
    };
    if wanted.is_empty() {
        return;
    }
    let begun = wanted.iter().try_for_each(|(id, _)| {
        stored::check_lease(host, *id).and_then(|()| write_record(host, *id, true, false))
    });
    let copied = begun.and_then(|()| copying::create(host, &wanted));
    let mut core = host.core();
    match copied {
        Ok(copies) => {
            for copying::Created { id, size_bytes, at_ms } in copies {
                core.change_volume(id, |volume| {
                    (volume.size_bytes, volume.copied_at_ms) = (Some(size_bytes), Some(at_ms));
                });
            }
        }
        Err(reason) => {
            for (id, _) in wanted {
                core.named.moments.fail(id, &reason);
                let missed = core.named.moments.missed(id).map(Failure::permanent);
                core.note_failure(id, missed.unwrap_or_else(|| reason.clone().into()));
            }
        }
    }
}

/// Carries out the steps for a locked volume, except copying, until there are none or one fails.
fn finish(host: &Host, id: VmId) {
    loop {
        let (step, plan) = {
            let core = host.core();
            let plan = core.named.volumes.get(&id).and_then(|volume| volume.plan.clone());
            match core.next_for_volume(host, id) {
                Next::Step(Step::Copy(_)) | Next::Nothing | Next::Lost | Next::Import | Next::Wait => return,
                Next::Step(step) => (step, plan),
            }
        };
        tracing::debug!(volume = %id, ?step, "step");
        if let Err(failure) = carry_out(host, id, step, plan.as_ref()) {
            tracing::warn!(volume = %id, ?step, reason = failure.reason, "step failed");
            host.core().note_failure(id, failure);
            return;
        }
        host.core().change_volume(id, |_| {});
        host.notify_report();
    }
}

fn carry_out(host: &Host, id: VmId, step: Step, plan: Option<&NamedVolumePlan>) -> Result<(), Failure> {
    let planned = plan.map_or(0, |plan| plan.size_bytes);
    let wants_shared = plan.is_some_and(|plan| plan.shared);
    let is_marked = || host.core().named.volumes.get(&id).is_some_and(|volume| volume.shared);
    let set_size = |size_bytes| host.core().change_volume(id, |volume| volume.size_bytes = size_bytes);
    let not_created = |error: DiskError| {
        if matches!(error, DiskError::NoSpace { .. }) {
            host.check_soon(HostCheck::Storage);
        }
        Failure::of(&error)
    };
    match step {
        Step::Create => {
            stored::check_lease(host, id)?;
            // A failed import or copy may have left its blocks, which `create` would keep.
            let is_clean = || is_marked() || host.disks.open_to_read(id).is_err();
            write_record(host, id, true, wants_shared && is_clean())?;
            host.disks.create(id, planned).map_err(not_created)?;
            set_size(Some(planned));
        }
        Step::Restore(saved) => {
            let from = snapshot::saved_mount(host, saved)
                .ok_or_else(|| Failure::new("its snapshot is not on this host", false))?;
            write_record(host, id, true, false)?;
            // The restored VM keeps waiting whatever the cause, and continues once the copy is possible.
            let temporary = |error| Failure::new(not_created(error).reason, false);
            set_size(Some(host.disks.create_from(id, &from).map_err(temporary)?));
        }
        Step::Copy(_) => {}
        Step::Return => {
            // This one has a user's data. A record that says otherwise must not outlive an interruption.
            forget(host, id)?;
            let project = plan.map_or(ProjectStr::NONE, |plan| plan.project.borrowed());
            let Some(from) = host.kept.newest_of(id, NAMED_EPOCH, project) else { return Ok(()) };
            // Before the description is removed, so that an interruption does not lose the mark.
            if wants_shared && host.kept.is_shared(from) {
                write_record(host, id, false, true)?;
            }
            snapshot::take_out(host, from).map_err(|problem| problem.to_string())?;
            set_size(kept::give_back(host, from, id).map_err(|error| sentence(&error))?);
        }
        Step::Record => {
            write_record(host, id, false, is_marked())?;
            host.core().change_volume(id, |volume| volume.recorded = true);
        }
        Step::Grow => {
            attach::grow(host, id, planned).map_err(|error| sentence(&error))?;
            if is_marked() {
                let grown = shared::mount(host, id).and_then(|mounted| mounted.fill_volume());
                grown.map_err(|error| format!("cannot enlarge its file system: {error}"))?;
            }
            set_size(Some(planned));
        }
        Step::Remove | Step::Keep => {
            if let Some(reason) = attach::in_use(host, id).map_err(|error| sentence(&error))? {
                return Err(reason.into());
            }
            if step == Step::Remove {
                copy_files::remove_disk(host, id).map_err(|error| sentence(&error))?;
                tracing::info!(volume = %id, "deleted a named volume");
            } else {
                kept::keep(host, id).map_err(|error| sentence(&error))?;
            }
            set_size(None);
            forget(host, id)?;
        }
        Step::Forget => forget(host, id)?,
        Step::Look => stored::look(host, id)?,
        Step::Map => stored::map(host, id)?,
        Step::Release => stored::release(host, id)?,
        Step::Delete => stored::delete(host, id)?,
    }
    Ok(())
}

pub(super) fn forget(host: &Host, id: VmId) -> Result<(), String> {
    durable::remove_file(&record(host, id)).map_err(|e| format!("cannot remove the volume's record: {e}"))?;
    host.core().change_volume(id, |volume| {
        (volume.recorded, volume.shared, volume.project) = (false, false, ProjectName::default());
    });
    Ok(())
}

/// Fills a new volume with the content of a file.
///
/// # Errors
/// The volume does not wait for its content, or the file is unsuitable or cannot be copied.
pub fn import(host: &Host, id: VmId, file: OwnedFd) -> Result<(), Problem> {
    let file = File::from(file);
    let data =
        file.metadata().map_err(|e| refused(ProblemKind::Host, format!("cannot read the file: {e}")))?;
    let is_known = |core: &Core| !core.named.is_looking_for(id) && !core.named.is_locked(id);
    if host.core().named.needs_storage(id) {
        host.wait_for(Instant::now() + LOOK_TIME_MAX, is_known);
    }
    let size_bytes = {
        let mut core = host.core();
        let Some(volume) = core.named.volumes.get(&id) else {
            return Err(refused(ProblemKind::NotFound, format!("the plan has no volume {id}")));
        };
        let size_bytes = volume.plan.as_ref().map_or(0, |plan| plan.size_bytes);
        if core.named.is_locked(id) || core.next_for_volume(host, id) != Next::Import {
            let why =
                volume.failing.as_ref().map(|failing| format!(": {}", failing.reason)).unwrap_or_default();
            let text = format!("the volume {} does not wait for content{why}", core.named.label(id));
            return Err(refused(ProblemKind::NotNow, text));
        }
        if !data.is_file() || data.len() == 0 || data.len() > size_bytes {
            let text = format!("a regular file with 1 to {size_bytes} bytes is needed");
            return Err(refused(ProblemKind::Invalid, text));
        }
        core.named.locked.insert(id);
        size_bytes
    };
    let begun = write_record(host, id, true, false);
    let filled =
        begun.and_then(|()| host.disks.import(id, size_bytes, &file).map_err(|error| sentence(&error)));
    if filled.is_ok() {
        host.core().change_volume(id, |volume| volume.size_bytes = Some(size_bytes));
        finish(host, id);
    }
    let failure = {
        let core = host.core();
        core.named.volumes.get(&id).filter(|volume| !volume.recorded).map(|volume| volume.failing.clone())
    };
    host.unlock_volumes(&[id]);
    filled.map_err(|error| refused(ProblemKind::Host, error))?;
    match failure {
        None => Ok(()),
        Some(failing) => {
            let reason = failing.map_or_else(|| "the volume is no longer planned".into(), |f| f.reason);
            Err(refused(ProblemKind::Host, reason))
        }
    }
}

impl Core {
    /// Changes what is known about a named volume after a step.
    pub(super) fn change_volume(&mut self, id: VmId, change: impl FnOnce(&mut Volume)) {
        if let Some(volume) = self.named.volumes.get_mut(&id) {
            change(volume);
            volume.failing = None;
            self.named.pending.insert(id);
        }
        self.count_change();
    }

    /// Notes that a step for a named volume failed.
    fn note_failure(&mut self, id: VmId, failure: Failure) {
        if let Some(volume) = self.named.volumes.get_mut(&id) {
            volume.failing = Some(Failing::again(volume.failing.as_ref(), failure));
        }
        self.count_change();
    }
}

impl Host {
    /// Ends the work on these volumes, and has everything checked that waits for them.
    pub(crate) fn unlock_volumes(&self, ids: &[VmId]) {
        let mut core = self.core();
        for id in ids {
            core.named.locked.remove(id);
        }
        core.check_users_of(ids);
        self.notify_report();
        self.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::HostPlan;

    use super::*;
    use crate::host::tests::host;

    #[test]
    fn neither_a_damaged_record_nor_a_volume_that_cannot_be_removed_stops_the_agent() {
        let place = tempfile::tempdir().unwrap();
        let host = host(place.path());
        host.core().set_plan(HostPlan::default());
        let [damaged, stuck] = [1, 2].map(VmId::from_u128);
        durable::folder(&folder(&host)).unwrap();
        fs::write(record(&host, damaged), b"{").unwrap();
        write_record(&host, stuck, true, false).unwrap();
        let volume = host.config.state.join(format!("volumes/{stuck}.img"));
        fs::create_dir(&volume).unwrap();
        let mut sizes = BTreeMap::from([(damaged, 4), (stuck, 4)]);
        load(&host, &mut sizes, |_| false).unwrap();
        assert_eq!(sizes.len(), 2, "both are left to be reported as volumes without a record");

        // The next agent tries again.
        fs::remove_dir(&volume).unwrap();
        fs::write(&volume, b"half").unwrap();
        load(&host, &mut sizes, |_| false).unwrap();
        assert_eq!(sizes, BTreeMap::from([(damaged, 4)]));
        assert!(!volume.exists() && !record(&host, stuck).exists());
    }
}
