//! Kills a VMM. The guest's page cache ends with it, so the guest first flushes the disks that outlive it.
//!
//! A thread of its own waits for each guest, because a few guests that hang would occupy all workers.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Phase, Request};
use blixard_vmm_api::migration::Stage;

use crate::error::sentence;
use crate::failure::Failure;
use crate::host::{Core, Host};
use crate::steps::{Guest, Role};
use crate::vm::{RunningVmm, StopRequest};
use crate::vmm_watch::VmmProcess;
use crate::{guest_stream, process};

/// Longest wait for a guest to accept the request to flush.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);
/// Longest delay of a kill.
const DELAY_MAX: Duration = Duration::from_secs(20);
/// The same while the host shuts down, which waits 10 s for killed VMMs.
const SHUTDOWN_DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) fn kill(host: &Host, vm: VmId) -> Result<(), Failure> {
    let (process, delay) = {
        let core = host.core();
        let Some(vmm) = core.vms.get(&vm).and_then(|entry| entry.vmm.running()) else { return Ok(()) };
        let flushes = can_flush(vmm) && has_lasting_disk(&core, vm) && may_run_on(host, &core, vm);
        // A copy resumes the guest itself when it is complete.
        if let Some(link) = vmm.link.as_ref().filter(|_| flushes && vmm.guest() == Guest::Paused)
            && !core.snapshots.busy.contains(&vm)
            && let Err(error) = link.send(&Request::Resume)
        {
            tracing::warn!(%vm, %error, "cannot resume a guest so that it flushes its disks");
        }
        let delay = if core.closes_at.is_some() { SHUTDOWN_DELAY_MAX } else { DELAY_MAX };
        (Arc::clone(&vmm.process), flushes.then_some(delay))
    };
    if let Some(delay) = delay {
        match kill_after_flush(host, vm, Arc::clone(&process), delay) {
            Ok(()) => return Ok(()),
            Err(error) => tracing::warn!(%vm, %error, "cannot start the thread that lets a guest flush"),
        }
    }
    // Kill the process first. It is the VMM's only one, and its pidfd cannot refer to another process.
    process::kill(&process.pidfd).map_err(|e| Failure::temporary(&e))?;
    if let Ok(Some(tree)) = &host.cgroups {
        tree.kill(vm).map_err(|e| Failure::temporary(&e))?;
    }
    host.change(vm, |entry| entry.vmm.set_killed());
    Ok(())
}

/// Whether the guest may answer, and has not been asked yet. A pause for a copy ends in a moment. A VM that
/// is paused because its storage fails could not write anything.
fn can_flush(vmm: &RunningVmm) -> bool {
    let was_asked = matches!(vmm.stop, Some(StopRequest::Flushing { .. }));
    let answers = vmm.status.as_ref().is_none_or(|status| {
        let is_sealed = status.migration.is_some_and(|it| it.stage == Stage::Sealed);
        status.guest_ready
            && !is_sealed
            && (status.phase != Phase::Paused || status.storage_problem.is_none())
    });
    answers && !was_asked && vmm.frozen != Some(true)
}

fn has_lasting_disk(core: &Core, vm: VmId) -> bool {
    !core.removed.contains(&vm) || core.vms.get(&vm).is_some_and(|entry| !entry.named_volumes().is_empty())
}

/// Whether it is safe to let the VM run for longer. On a host with leases, a VM that has left the plan
/// without a removal may run elsewhere already.
fn may_run_on(host: &Host, core: &Core, vm: VmId) -> bool {
    let is_planned = core.planned.contains_key(&vm) && !core.is_displaced(vm);
    let is_removed = core.removed.contains(&vm) || core.keep_plan(vm).is_some();
    let is_held = core.recorded(vm).is_some_and(|it| it.saved.is_some() || it.arrival.is_some());
    let may_run = !host.freezer.holds(vm) && !is_held && core.role(vm) != Role::Departed;
    may_run && (is_planned || is_removed || host.freezer.lease().is_none())
}

/// Returns at once. If the VMM still runs after `delay`, the step is due again and kills it.
fn kill_after_flush(host: &Host, vm: VmId, vmm: Arc<VmmProcess>, delay: Duration) -> io::Result<()> {
    let deadline = Instant::now() + delay;
    host.change(vm, |entry| {
        if let Some(running) = entry.vmm.running_mut() {
            running.stop = Some(StopRequest::Flushing { deadline });
        }
    });
    host.check_at(deadline, vm);
    let sockets = host.config.sockets_of(vm);
    let work = move || {
        if let Err(error) = guest_stream::flush_within(&sockets, ANSWER_TIME_MAX, delay) {
            tracing::warn!(%vm, error = sentence(&error), "killing a guest that has not flushed its disks");
        }
        if let Err(error) = process::kill(&vmm.pidfd) {
            tracing::warn!(%vm, %error, "cannot kill the VMM");
        }
    };
    thread::Builder::new().name("flush".into()).spawn(work).map(drop)
}
