//! Carries out one step for one VM: does the work, records it, and updates the observed state.

mod continuing;
mod killing;
mod launching;
mod nics;
mod pausing;
mod planned;
mod serving;
mod storing;
mod streaming;
mod suspending;

use std::time::Instant;

use blixard_agent_api::report::StepTime;
use blixard_agent_api::{Run, Start};
use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Phase, Request};

use self::planned::{mtu, plan, slot};
use crate::cgroup::Limits;
use crate::error::sentence;
use crate::failure::Failure;
use crate::host::Host;
use crate::record::{Arrival, Record, StartOutcome, UNSEEN_PROCESS};
use crate::steps::{Role, Step, has_history};
use crate::system::{monotonic_us, unix_ms};
use crate::vm::{Receiving, StartProgress, StopRequest, Vm, VmmState, stop_grace};
use crate::{copy_files, durable, exit, kept, launch, shutdown};

/// The name of a step in the report; `None` if it is not reported.
fn name(step: &Step) -> Option<&'static str> {
    match step {
        Step::TakeSnapshot => Some("snapshot"),
        Step::MakeVolume => Some("volume"),
        Step::MakeFolders => Some("folders"),
        Step::OpenNic => Some("nic"),
        Step::MakeCgroup => Some("cgroup"),
        Step::Launch | Step::Receive => Some("launch"),
        _ => None,
    }
}

/// Carries out one step.
///
/// # Errors
/// The step failed. It may be tried again, unless the failure is permanent.
pub fn step(host: &Host, vm: VmId, step: &Step) -> Result<(), Failure> {
    let begin_us = monotonic_us();
    tracing::debug!(%vm, ?step, "step");
    carry_out(host, vm, step)?;
    let end_us = monotonic_us();
    host.change(vm, |entry| {
        entry.failing = None;
        // The times are those of the start, however often the VM sleeps.
        if let Some(name) = name(step).filter(|_| entry.recorded.as_ref().is_none_or(|k| k.saved.is_none())) {
            entry.start.times.push(StepTime { step: name.into(), begin_us, end_us });
        }
    });
    Ok(())
}

fn carry_out(host: &Host, vm: VmId, step: &Step) -> Result<(), Failure> {
    match step {
        Step::Admit => admit(host, vm),
        Step::Begin(start) => begin(host, vm, *start),
        Step::TakeSnapshot => storing::take_snapshot(host, vm),
        Step::FlushSnapshot => storing::flush_snapshot(host, vm),
        Step::MakeVolume => storing::make_volume(host, vm),
        Step::GrowVolume => storing::grow_volume(host, vm),
        Step::MakeFolders => make_folders(host, vm),
        Step::OpenNic => nics::open_nic(host, vm),
        Step::MakeCgroup => make_cgroup(host, vm),
        Step::Launch => launching::launch_vmm(host, vm),
        Step::Receive => continuing::receive(host, vm),
        Step::Arrive { resume } => pausing::arrive(host, vm, *resume),
        Step::CancelMove => pausing::cancel_move(host, vm),
        Step::Pause => pausing::set_phase(host, vm, Phase::Paused),
        Step::Resume => pausing::set_phase(host, vm, Phase::Running),
        Step::Suspend => suspending::suspend(host, vm),
        Step::CloseVmm => suspending::close_vmm(host, vm),
        Step::ForgetVmm => {
            suspending::forget_vmm(host, vm);
            Ok(())
        }
        Step::Listen => suspending::listen(host, vm),
        Step::KeepMemory => suspending::keep_memory(host, vm),
        Step::Wake => continuing::wake(host, vm),
        Step::DropMemory => suspending::drop_memory(host, vm),
        Step::DiscardMemory => suspending::end_start(host, vm, None),
        Step::RemoveMemory => suspending::remove_files(host, vm),
        Step::Fail(fault) => fail(host, vm, fault.to_string(), false),
        Step::AskToStop => ask_to_stop(host, vm),
        Step::Kill => killing::kill(host, vm),
        Step::RecordExit => exit::record_exit(host, vm),
        Step::RemoveNic => nics::remove_nic(host, vm),
        Step::RemoveCgroup => remove_cgroup(host, vm),
        Step::RemoveSockets => {
            durable::remove_folder(&host.config.sockets_of(vm)).map_err(|e| Failure::temporary(&e))?;
            host.change(vm, |entry| entry.observed.sockets = false);
            Ok(())
        }
        Step::RemoveVolume => {
            host.record(Record::Discard { vm })?;
            copy_files::remove_disk(host, vm).map_err(|e| Failure::temporary(&e))?;
            // The user's next command may come before the next poll.
            host.note_full_disk();
            host.change(vm, Vm::lost_volume);
            Ok(())
        }
        Step::KeepVolume => {
            // Record this first, so that a renamed volume never counts as lost. If the VM comes back in this
            // placement before the rename, the volume still counts as its own.
            host.record(Record::Discard { vm })?;
            kept::keep(host, vm).map_err(|e| Failure::temporary(&e))?;
            host.change(vm, Vm::lost_volume);
            Ok(())
        }
        Step::ReturnVolume => storing::return_volume(host, vm),
        Step::RemoveFiles => {
            durable::remove_folder(&host.config.files_of(vm)).map_err(|e| Failure::temporary(&e))?;
            host.change(vm, |entry| (entry.observed.files, entry.observed.memory) = (false, false));
            Ok(())
        }
        Step::Forget => {
            storing::release_snapshot(host, vm)?;
            host.record(Record::Gone { vm })?;
            tracing::info!(%vm, "gone");
            Ok(())
        }
    }
}

fn admit(host: &Host, vm: VmId) -> Result<(), Failure> {
    let plan = plan(host, vm)?;
    let mut core = host.core();
    let (desired, observed) = core.view(vm, host);
    let free = core.free_slots(host.config.uid_count).next().or_else(|| core.spares.evict());
    if free.is_none() && (core.spares.preparing.is_some() || core.template_slot.is_some()) {
        return Err(Failure::new("the last user id for VMs is in use for a template", false));
    }
    let slot =
        free.ok_or_else(|| Failure::refused_by_host("all user ids for VMs are taken (see --uid-count)"))?;
    // Append under the same lock, so that no other worker finds the same slot free.
    let (project, image) = (plan.project.clone(), Some(plan.image));
    let arrival = match core.role(vm) {
        // A disk that is here already must not be marked. Without a mark, the next steps keep it.
        Role::Incoming { id, live } if observed.volume_bytes.is_none() => {
            Some(Arrival { id, live, prepared: false })
        }
        _ => None,
    };
    // The source knows whether an incoming VM has run. The plan also gives a suspended fork a volume.
    let ran = arrival.is_none() && desired.is_some_and(|desired| has_history(desired, &observed));
    let record = Record::Admit { vm, epoch: plan.epoch, slot, ran, project, image, arrival, saved: None };
    host.record_with(&mut core, record)?;
    if let Some(entry) = core.vms.get_mut(&vm) {
        entry.receiving = Receiving::default();
        if arrival.is_some() {
            // These are left of a VM that was here before.
            (entry.start, entry.observed.storage) = (StartProgress::default(), true);
            if !entry.vmm.is_running() {
                entry.vmm = VmmState::Absent;
            }
        }
    }
    Ok(())
}

fn begin(host: &Host, vm: VmId, start: Start) -> Result<(), Failure> {
    let before = host.core().vms.get(&vm).and_then(|entry| entry.recorded.as_ref()?.launch.clone());
    if let Some(launch) = before.filter(|launch| launch.process.is_none())
        && plan(host, vm)?.fork.is_none()
    {
        // An agent died while it launched this VMM. The VMM may have run, and then the volume holds its data.
        host.record(Record::Launched { vm, start: launch.start, process: UNSEEN_PROCESS })?;
    }
    host.change(vm, |entry| {
        entry.start = StartProgress::default();
        entry.sleep.restart();
        entry.vmm = VmmState::Absent;
    });
    host.record_begin(vm, start, unix_ms())?;
    let plan = plan(host, vm)?;
    host.core().named.retry_for(&plan);
    host.wake.notify_one();
    // The cgroup of the previous start may still exist, with the limits for another size of the VM.
    let has_cgroup = host.core().vms.get(&vm).is_some_and(|entry| entry.observed.cgroup);
    if let Ok(Some(tree)) = &host.cgroups
        && has_cgroup
    {
        let limits = Limits::of_plan(&plan, &host.config.devices);
        tree.create(vm, &limits).map_err(|e| Failure::of(&e))?;
    }
    let mtu = mtu(host, &plan);
    launch::config(&plan, slot(host, vm)?, mtu, false, false)
        .map_err(|e| Failure::permanent(sentence(&e)))?;
    if u64::from(plan.memory_mib) > host.memory_mib {
        let (wanted, there) = (plan.memory_mib, host.memory_mib);
        return Err(Failure::refused_by_host(format!(
            "{wanted} MiB of memory are planned, the host has {there} MiB"
        )));
    }
    Ok(())
}

fn make_folders(host: &Host, vm: VmId) -> Result<(), Failure> {
    for folder in [host.config.sockets_of(vm), host.config.files_of(vm)] {
        durable::folder_for_data(&folder).map_err(|error| Failure {
            reason: format!("cannot create {}: {error}", folder.display()),
            ..Failure::of(&error)
        })?;
    }
    host.change(vm, |entry| {
        entry.observed.sockets = true;
        entry.observed.files = true;
    });
    Ok(())
}

fn make_cgroup(host: &Host, vm: VmId) -> Result<(), Failure> {
    let plan = plan(host, vm)?;
    match &host.cgroups {
        Err(reason) => return Err(Failure::refused_by_host(format!("cannot create its cgroup: {reason}"))),
        Ok(None) => {}
        Ok(Some(tree)) => {
            let limits = Limits::of_plan(&plan, &host.config.devices);
            tree.create(vm, &limits).map_err(|e| Failure::of(&e))?;
        }
    }
    host.change(vm, |entry| entry.observed.cgroup = true);
    Ok(())
}

/// Records that the newest start has failed; `refused` if the host is the cause.
///
/// # Errors
/// The ledger cannot be written.
pub fn fail(host: &Host, vm: VmId, reason: String, refused: bool) -> Result<(), Failure> {
    tracing::warn!(%vm, reason, "start failed");
    let recorded = host.core().vms.get(&vm).and_then(|v| v.recorded.clone()).unwrap_or_default();
    if recorded.arrival.is_some() {
        // Only the move fails. The VM keeps running on the other host.
        host.change(vm, |entry| entry.receiving.failure = Some(reason));
    } else if recorded.saved.is_some() {
        suspending::end_start(host, vm, Some(reason))?;
    } else {
        let (start, fault) = (recorded.begun_start(), Some(reason));
        let end = StartOutcome { start, at_ms: unix_ms(), fault, refused, ..StartOutcome::default() };
        host.record(Record::Ended { vm, end: Box::new(end) })?;
    }
    if let Ok(plan) = plan(host, vm) {
        host.core().named.unwant_images(&plan);
    }
    host.change(vm, |entry| entry.failing = None);
    Ok(())
}

fn ask_to_stop(host: &Host, vm: VmId) -> Result<(), Failure> {
    let (plan, closes_at) = {
        let core = host.core();
        (core.planned.get(&vm).cloned(), core.closes_at)
    };
    let now = Instant::now();
    let mut deadline = now + stop_grace(plan.as_deref());
    if let Some(until) = closes_at {
        let runs = plan.as_ref().is_some_and(|plan| plan.run == Run::Running);
        deadline = if runs { until } else { until.min(deadline) };
        if let Some(plan) = plan.filter(|_| runs)
            && let Err(error) = shutdown::note_interrupted(host, vm, plan.start)
        {
            tracing::warn!(%vm, %error, "cannot note that the shutdown of the host interrupts the VM");
        }
    }
    let link = host.change(vm, |entry| {
        let vmm = entry.vmm.running_mut()?;
        vmm.stop = Some(StopRequest::Graceful { deadline });
        vmm.link.clone()
    });
    host.check_at(deadline, vm);
    if deadline <= now {
        // The guest would begin to shut down during the flush that precedes the kill.
        return Ok(());
    }
    // A VMM that cannot be asked is killed when its time is over.
    match link.as_ref().map(|link| link.send(&Request::Stop)) {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::warn!(%vm, %error, "cannot ask the VMM to stop"),
        None => tracing::warn!(%vm, "no connection to the VMM to ask it to stop"),
    }
    Ok(())
}

fn remove_cgroup(host: &Host, vm: VmId) -> Result<(), Failure> {
    if let Ok(Some(tree)) = &host.cgroups {
        tree.remove(vm).map_err(|e| Failure::temporary(&e))?;
    }
    host.change(vm, |entry| entry.observed.cgroup = false);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use blixard_agent_api::{HostPlan, VmPlan};

    use super::*;
    use crate::cgroup::CgroupTree;

    /// A host that has admitted a VM, and the plan of the VM.
    fn admitted(folder: &Path) -> (Host, VmPlan) {
        let host = crate::host::tests::host(folder);
        let plan: VmPlan = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
        host.core().set_plan(HostPlan { vms: vec![plan.clone()], ..HostPlan::default() });
        step(&host, plan.vm, &Step::Admit).unwrap();
        (host, plan)
    }

    #[test]
    fn a_host_whose_cgroups_do_not_work_refuses_a_start_instead_of_running_it_without_limits() {
        let folder = tempfile::tempdir().unwrap();
        let (mut host, plan) = admitted(folder.path());
        host.cgroups = Err("not delegated".into());
        let failure = step(&host, plan.vm, &Step::MakeCgroup).unwrap_err();
        assert!(failure.is_permanent() && failure.refused);
        assert_eq!(failure.reason, "cannot create its cgroup: not delegated");
    }

    #[test]
    fn a_start_with_another_size_changes_the_limits_of_the_cgroup_that_is_left() {
        let folder = tempfile::tempdir().unwrap();
        let (mut host, plan) = admitted(folder.path());
        // An ordinary folder, because the host may have no controllers to delegate.
        let tree = CgroupTree::of_others(folder.path());
        let (vm, leaf) = (plan.vm, tree.leaf(plan.vm));
        fs::create_dir(&leaf).unwrap();
        fs::write(leaf.join("cpu.max"), "max 100000").unwrap();
        host.cgroups = Ok(Some(tree));
        let quota = || fs::read_to_string(leaf.join("cpu.max")).unwrap();
        step(&host, vm, &Step::MakeCgroup).unwrap();
        assert_eq!(quota(), "150000 100000");
        let larger = VmPlan { vcpus: 2, start: Start(2), ..plan };
        host.core().set_plan(HostPlan { vms: vec![larger], ..HostPlan::default() });
        step(&host, vm, &Step::Begin(Start(2))).unwrap();
        assert_eq!(quota(), "250000 100000");
    }

    #[test]
    fn a_vm_whose_launch_was_interrupted_counts_as_having_run_so_that_its_volume_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let (host, VmPlan { vm, start, .. }) = admitted(folder.path());
        let has_run = || host.core().vms[&vm].recorded.as_ref().unwrap().ran;
        step(&host, vm, &Step::Begin(start)).unwrap();
        host.record(Record::Launching { vm, start, boot: host.boot_id.clone(), writes: vec![] }).unwrap();
        assert!(!has_run());
        step(&host, vm, &Step::Begin(Start(2))).unwrap();
        assert!(has_run());
    }
}
