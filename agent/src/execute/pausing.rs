//! Steps that pause and resume a guest, and that end a move on either of its hosts.

use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Phase, Request};
use blixard_vmm_api::migration::{self, Stage};

use super::planned::plan;
use crate::error::sentence;
use crate::failure::Failure;
use crate::host::{Host, HostCheck};
use crate::record::Recorded;
use crate::snapshot;
use crate::vmm_call::{CallError, VmmCall};

/// How long a VMM may take to pause its VM. The disks complete their requests first.
const REPLY_TIME_MAX: Duration = Duration::from_secs(30);

/// While this exists, no other thread pauses or resumes the VM to copy it.
pub(super) struct Exclusive<'a> {
    host: &'a Host,
    vm: VmId,
}

impl<'a> Exclusive<'a> {
    /// `None` if another thread has begun a copy since the step was chosen. The step is chosen again then.
    pub fn take(host: &'a Host, vm: VmId) -> Option<Self> {
        // Unlike a copy, a step cannot wait until an interrupted VM is resumed: its own worker does that.
        let is_free = host.core().snapshots.busy.insert(vm);
        is_free.then(|| Self { host, vm })
    }

    /// Pauses or resumes the guest, and notes the result without waiting for the VMM's event.
    pub fn set_phase(&self, phase: Phase) -> Result<(), CallError> {
        ask(self.host, self.vm, if phase == Phase::Paused { &Request::Pause } else { &Request::Resume })?;
        self.host.change(self.vm, |entry| {
            if let Some(status) = entry.vmm.running_mut().and_then(|vmm| vmm.status.as_mut())
                && status.storage_problem.is_none()
            {
                status.phase = phase;
                status.migration.take_if(|it| it.stage == Stage::Received && phase == Phase::Running);
            }
        });
        Ok(())
    }
}

impl Drop for Exclusive<'_> {
    fn drop(&mut self) {
        snapshot::release_reserved(self.host, &[], Some(self.vm));
    }
}

fn ask(host: &Host, vm: VmId, request: &Request) -> Result<(), CallError> {
    let vmm = VmmCall::connect(&host.config.sockets_of(vm))?;
    vmm.ask(request, &[], Instant::now() + REPLY_TIME_MAX).map(drop)
}

fn failed(operation: &'static str) -> impl Fn(CallError) -> Failure {
    move |error| Failure::new(format!("cannot {operation}: {}", sentence(&error)), false)
}

pub(super) fn set_phase(host: &Host, vm: VmId, phase: Phase) -> Result<(), Failure> {
    let Some(guest) = Exclusive::take(host, vm) else { return Ok(()) };
    guest.set_phase(phase).map_err(failed(if phase == Phase::Paused { "pause it" } else { "resume it" }))
}

pub(super) fn cancel_move(host: &Host, vm: VmId) -> Result<(), Failure> {
    ask(host, vm, &Request::Migrate(migration::Request::Cancel)).map_err(failed("cancel its move"))?;
    tracing::info!(%vm, "the VM stays on this host");
    host.change(vm, |entry| {
        if let Some(status) = entry.vmm.running_mut().and_then(|vmm| vmm.status.as_mut()) {
            status.migration = None;
        }
    });
    Ok(())
}

/// The guest stands still until it is resumed here, so the flush and the nics come after that.
pub(super) fn arrive(host: &Host, vm: VmId, resume: bool) -> Result<(), Failure> {
    let (begun_at, plan_times) = (Instant::now(), host.core().moves.plan_times);
    let plan = plan(host, vm)?;
    let set_mark = |arrival| host.amend(vm, |recorded: &mut Recorded| recorded.arrival = arrival);
    let mark = host.change(vm, |entry| {
        let mark = entry.recorded.as_ref()?.arrival;
        entry.receiving.unflushed = mark.map(|arrival| arrival.id);
        mark
    });
    // Before the guest can write, so that no later agent deletes the disk as an unfinished copy.
    let position = set_mark(None)?;
    // After a failure the VM is like any other one that is paused and must run.
    if resume && let Err(failure) = set_phase(host, vm, Phase::Running) {
        tracing::warn!(%vm, reason = failure.reason, "the VM has arrived, and does not run yet");
    }
    let resumed_at = Instant::now();
    if host.core().vms.get(&vm).is_some_and(|entry| entry.vmm.is_running())
        && let Err(error) = plan.nics().try_for_each(|nic| host.netd.ensure_nic(&nic.spec))
    {
        tracing::warn!(%vm, error = sentence(&error), "cannot publish the ports of a VM that has arrived");
        host.core().republished.insert(vm);
        host.check_soon(HostCheck::Nics);
    }
    let (received_at, stored_at) = plan_times.unwrap_or((begun_at, begun_at));
    tracing::info!(
        %vm,
        id = ?mark.map(|arrival| arrival.id),
        plan = ?stored_at.saturating_duration_since(received_at),
        dispatch = ?begun_at.saturating_duration_since(stored_at),
        resume = ?resumed_at.saturating_duration_since(begun_at),
        nics = ?resumed_at.elapsed(),
        "the VM has moved to this host"
    );
    // After a failed flush, the reconcile loop rewrites the ledger and does the same.
    if host.ledger.sync_to(position).is_ok() {
        host.core().marks_flushed(Some(vm));
        host.notify_report();
    }
    Ok(())
}
