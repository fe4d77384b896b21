//! Creates, grows, promotes and deletes copies, in a thread that exists only while there are steps.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::ProjectName;
use blixard_vmm_api::VmId;

use super::abandoned;
use crate::disk::DiskError;
use crate::error::sentence;
use crate::host::copies::Step;
use crate::host::kept::State;
use crate::host::{Core, Host};
use crate::named::incoming::create_blank;
use crate::{copy_files, kept};

/// Time after which a step that has failed or must wait is looked at again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Starts the thread if there may be steps.
pub fn dispatch(host: &Arc<Host>, core: &mut Core) {
    if core.copies.deadline().is_none_or(|at| at > Instant::now()) {
        return;
    }
    let steps = core.copy_steps();
    core.copies.due_at = None;
    let known = core.copies.problems.len();
    core.copies.problems.retain(|id, _| steps.iter().any(|(of, _)| of == id));
    if core.copies.problems.len() < known {
        core.count_change();
        host.notify_report();
    }
    if steps.iter().all(|(_, step)| *step == Step::Wait) {
        core.copies.due_at = (!steps.is_empty()).then(|| Instant::now() + RETRY_PAUSE);
        return;
    }
    let host = Arc::clone(host);
    core.copies.is_busy =
        thread::Builder::new().name("copies".into()).spawn(move || work(&host, steps)).is_ok();
    core.copies.due_at = (!core.copies.is_busy).then(|| Instant::now() + RETRY_PAUSE);
}

fn work(host: &Host, steps: Vec<(VmId, Step)>) {
    let mut pause = Duration::ZERO;
    for (id, step) in steps {
        // A new plan may have a promotion, or need a copy that was to be deleted.
        if host.core().copies.due_at.is_some() {
            break;
        }
        let problem = carry_out(host, id, &step).err();
        pause = if problem.is_some() { RETRY_PAUSE } else { pause };
        let before = match problem.clone() {
            Some(problem) => host.core().copies.problems.insert(id, problem),
            None => host.core().copies.problems.remove(&id),
        };
        if let Some(reason) = problem.as_ref().filter(|_| before != problem) {
            tracing::warn!(copy = %id, ?step, reason, "step failed");
        }
        if before != problem || (problem.is_none() && step != Step::Wait) {
            host.kept_changed();
        }
    }
    let copies = &mut host.core().copies;
    copies.is_busy = false;
    copies.due_at.get_or_insert(Instant::now() + pause);
    host.wake.notify_one();
}

fn carry_out(host: &Host, id: VmId, step: &Step) -> Result<(), String> {
    let forget = || copy_files::forget(host, id).map(|()| host.core().copies.found.remove(&id));
    let done = match step {
        Step::Promote(disk) => return promote(host, id, *disk),
        Step::Create(project, size_bytes) => return create(host, id, project.clone(), *size_bytes),
        Step::Grow(size_bytes) => host.disks.grow(id, *size_bytes).map(|()| {
            host.core().copies.found.entry(id).and_modify(|(_, size)| *size = *size_bytes);
        }),
        Step::Delete => host.disks.remove(id).and_then(|()| forget()).map(|_| host.unlock_waiting(id)),
        Step::Abandon => return abandoned::keep(host, id).map(|()| host.unlock_waiting(id)),
        Step::TakeOver => copy_files::take_over(host, id),
        Step::DeleteJournal => copy_files::delete_journal(host, id),
        Step::Wait => Ok(()),
    };
    done.map_err(|error: DiskError| sentence(&error))
}

fn create(host: &Host, id: VmId, project: ProjectName, size_bytes: u64) -> Result<(), String> {
    let kept = host.kept.disks().get(&id).map(|(disk, _)| disk.is_stray());
    if host.core().is_used(id) || kept == Some(false) {
        return Err("a VM, a volume or a kept disk has the id of the copy".into());
    }
    // A move may have made it of an old disk meanwhile.
    if host.core().copies.found.contains_key(&id) {
        return Ok(());
    }
    let added = match host.kept.reserve(id) {
        // Only its record was lost.
        Ok(stray) => copy_files::add(host, (id, project), false, || Ok(stray.size_bytes))
            .map(|()| drop(host.kept.disks().remove(&id)))
            .inspect_err(|_| host.kept.set(id, State::Here)),
        Err(problem) if kept.is_some() => return Err(problem.message),
        Err(_) => copy_files::add(host, (id, project), true, || {
            create_blank(host, id, size_bytes).map(|()| size_bytes)
        }),
    };
    added.map_err(|error| sentence(&error))
}

/// The rename decides. After it, the next agent finds the disk of a planned VM or volume.
fn promote(host: &Host, id: VmId, disk: VmId) -> Result<(), String> {
    let text = |error: DiskError| sentence(&error);
    let (size_bytes, has_disk) = {
        let core = host.core();
        (core.copies.found.get(&id).map(|(_, size_bytes)| *size_bytes), core.has_disk(disk))
    };
    let Some(size_bytes) = size_bytes else { return Ok(()) };
    if has_disk && id != disk {
        kept::keep(host, disk).map_err(|error| sentence(&error))?;
        set_size(&mut host.core(), disk, None);
    }
    if id != disk {
        copy_files::rename(host, id, disk).map_err(text)?;
    }
    copy_files::forget(host, id).map_err(text)?;
    let mut core = host.core();
    core.copies.found.remove(&id);
    set_size(&mut core, disk, Some(size_bytes));
    drop(core);
    tracing::info!(copy = %id, %disk, "promoted a copy");
    host.unlock_waiting(disk);
    Ok(())
}

fn set_size(core: &mut Core, disk: VmId, size_bytes: Option<u64>) {
    if let Some(volume) = core.named.volumes.get_mut(&disk) {
        volume.size_bytes = size_bytes;
    } else if let Some(vm) = core.vms.get_mut(&disk) {
        (vm.observed.volume_bytes, vm.observed.storage) = (size_bytes, size_bytes.is_some());
    }
}

impl Host {
    /// Has a VM or named volume checked that may have waited for a copy.
    fn unlock_waiting(&self, id: VmId) {
        let mut core = self.core();
        if core.named.contains(id) {
            core.named.pending.insert(id);
        } else if core.vms.contains_key(&id) {
            core.dirty.insert(id);
        }
        self.wake.notify_one();
    }
}
