//! Finds out how a VMM ended, from its exit record, its last status and its exit status, and records it.

use blixard_vmm_api::exit::{ExitRecord, FROM_GUEST};
use blixard_vmm_api::stats::FlightEvent;
use blixard_vmm_api::{ExitReason, VmId};

use crate::failure::Failure;
use crate::guest_text::{printable, printable_reason};
use crate::host::Host;
use crate::host::templates::Task;
use crate::record::{Record, Recorded, StartOutcome, UNSEEN_PROCESS};
use crate::steps::Desired;
use crate::system::unix_ms;
use crate::vm::VmmState;
use crate::{launch, oversized, shutdown, spare_vmms, template, tracking};

/// The newest events of a VMM's flight recorder, oldest first, each with the milliseconds between it and the
/// last one.
fn last_events(events: &[FlightEvent]) -> String {
    const SHOWN: usize = 16;
    let end = events.last().map_or(0, |event| event.at_us);
    let newest = events.get(events.len().saturating_sub(SHOWN)..).unwrap_or_default();
    let line = |event: &FlightEvent| {
        let ago = end.saturating_sub(event.at_us) / 1000;
        format!("-{ago}ms {}: {}", printable(&event.what), printable(&event.event))
    };
    newest.iter().map(line).collect::<Vec<_>>().join("; ")
}

/// Records how the VMM of a VM ended. Does nothing if the VM is gone.
///
/// # Errors
/// The ledger cannot be written.
pub fn record_exit(host: &Host, vm: VmId) -> Result<(), Failure> {
    host.close_taps(vm);
    let too_large = oversized::empty(host, vm);
    let is_incoming = host.core().recorded(vm).is_some_and(|recorded| recorded.arrival.is_some());
    let exit_record = read(host, vm).filter(|_| !is_incoming);
    if let Some(exit_record) = exit_record.as_ref().filter(|exit_record| !exit_record.events.is_empty()) {
        tracing::warn!(%vm, events = last_events(&exit_record.events), "the last events of a VMM that failed");
    }
    let missed = missed_handover(host, vm);
    if let Some(exit_record) = exit_record.as_ref().or(missed.as_ref())
        && launch_again(host, vm, exit_record, missed.is_some())?
    {
        return Ok(());
    }
    tracking::after_exit(host, vm);
    crate::periods::after_exit(host, vm);
    crate::named::stored::after_exit(host, vm);
    let out_of_memory = matches!(&host.cgroups, Ok(Some(tree)) if tree.ended_by_memory(vm));
    let mut end = {
        let core = host.core();
        let desired = core.planned.get(&vm).map(|plan| Desired::of(plan));
        let Some(entry) = core.vms.get(&vm) else { return Ok(()) };
        let recorded = entry.recorded.clone().unwrap_or_default();
        let mut end = start_outcome(&recorded, desired, &entry.vmm, exit_record, out_of_memory);
        if recorded.launched_before(&host.boot_id) {
            if end.exit.is_none() {
                end.fault = Some("the host rebooted while it ran".into());
            }
            // systemd ends the VMMs that are left at the end of a shutdown.
            end.interrupted = matches!(end.exit, None | Some(ExitReason::Killed));
        }
        end
    };
    if is_incoming {
        let fault = Some("its VMM on the new host ended during the move".into());
        end = StartOutcome { fault, exit: None, interrupted: true, guest_ready: true, ..end };
    }
    end.fault = too_large.or(end.fault);
    end.interrupted |= shutdown::was_interrupted(host, vm, end.start);
    let shape = host.change(vm, |entry| entry.start.template.take());
    // A guest resets when its kernel has crashed.
    let is_odd = end.fault.is_some() || !end.guest_ready || end.exit == Some(ExitReason::Reset);
    if let Some(shape) = shape.filter(|_| is_odd) {
        // Usually the cause is the VM's own. But a damaged template would let every start fail.
        host.templates.add_task(Task::Verify(shape));
    }
    let unseen = host.core().vms.get(&vm).and_then(|entry| entry.recorded.as_ref()?.launch.clone());
    if let Some(launch) = unseen.filter(|launch| launch.process.is_none()) {
        // The ledger has no process of this VMM, but it ran, or may have run until the host rebooted.
        host.record(Record::Launched { vm, start: launch.start, process: UNSEEN_PROCESS })?;
    }
    tracing::info!(%vm, start = end.start.0, exit = ?end.exit, fault = ?end.fault, "start ended");
    host.record(Record::Ended { vm, end: Box::new(end) })?;
    host.change(vm, |entry| {
        entry.vmm = VmmState::Absent;
        entry.start.spare = None;
        entry.failing = None;
    });
    Ok(())
}

/// Returns the newest start to its state before the launch. No guest of it has run, so nothing has written
/// to the volume.
///
/// # Errors
/// The ledger cannot be written.
pub fn never_launched(host: &Host, vm: VmId) -> Result<(), Failure> {
    let begun = host.core().vms.get(&vm).and_then(|entry| entry.recorded.as_ref()?.begun);
    if let Some((start, at_ms)) = begun {
        host.record_begin(vm, start, at_ms)?;
    }
    Ok(())
}

/// An exit record for a spare VMM that died before its guest could run, and may not have written one.
fn missed_handover(host: &Host, vm: VmId) -> Option<ExitRecord> {
    let has_missed = host.core().vms.get(&vm)?.start.spare.as_ref()?.has_missed_its_vm();
    let reason = ExitReason::HostProblem { detail: "the process ended during the handover".into() };
    has_missed.then(|| ExitRecord {
        vm,
        reason,
        workload: None,
        guest_problem: None,
        events: vec![],
        unassigned: true,
        out_of_memory: false,
        standby: None,
        changes: std::collections::BTreeMap::new(),
    })
}

/// Repeats a warm start whose guest never received its assignment. If the VMM was a spare, the VM starts warm
/// in a new VMM. Otherwise the VM boots. A cold start is repeated only if a spare has `missed` it. Returns
/// whether the start is repeated.
fn launch_again(host: &Host, vm: VmId, exit_record: &ExitRecord, missed: bool) -> Result<bool, Failure> {
    if !(exit_record.unassigned || missed) || exit_record.reason == ExitReason::Killed {
        return Ok(false);
    }
    let (shape, took_spare) = {
        let mut core = host.core();
        let (desired, _) = core.view(vm, host);
        let Some(entry) = core.vms.get(&vm) else { return Ok(false) };
        // After a power failure the exit record may be that of an earlier launch.
        let launch = entry.recorded.as_ref().and_then(|recorded| recorded.launch.as_ref());
        let start = launch.filter(|launch| launch.boot == host.boot_id).map(|launch| launch.start);
        // A compromised VMM can write any exit record.
        let has_run =
            entry.vmm.status().is_some_and(|status| status.guest_ready || status.workload.is_some());
        if (entry.start.must_boot && !missed)
            || has_run
            || !desired.is_some_and(|desired| desired.run && Some(desired.start) == start)
        {
            return Ok(false);
        }
        (entry.start.template.clone(), entry.start.spare.is_some())
    };
    let reason = printable(exit_record.guest_problem.as_ref().unwrap_or(&exit_record.reason.to_string()));
    if !took_spare {
        tracing::warn!(%vm, reason, "the VM does not start from its template, and boots");
    }
    match (shape, &exit_record.reason) {
        // The cause may be this VM, and blank spares serve all projects.
        (None, _) if took_spare => tracing::warn!(%vm, reason, "the VM does not start in a blank spare VMM"),
        (shape, _) if took_spare => spare_vmms::give_up(host, shape.as_ref(), &reason),
        // The VMM has not run the guest. That may be due to a disk or the nic of this VM alone.
        (Some(shape), ExitReason::BadConfig { .. } | ExitReason::HostProblem { .. }) => {
            host.templates.add_task(Task::Verify(shape));
        }
        (Some(shape), _) => template::give_up(host, &shape, &reason),
        (None, _) => {}
    }
    never_launched(host, vm)?;
    host.change(vm, |entry| {
        entry.vmm = VmmState::Absent;
        entry.start.must_boot |= !took_spare;
    });
    Ok(true)
}

/// The exit record of a VM, if its VMM has written one.
pub fn read(host: &Host, vm: VmId) -> Option<ExitRecord> {
    launch::read_exit_record(&host.config.files_of(vm)).filter(|record| record.vm == vm)
}

/// Why the VMM of a VM has ended according to its exit record, for people.
pub fn reason(host: &Host, vm: VmId) -> Option<String> {
    read(host, vm).map(|record| printable(&record.reason.to_string()))
}

fn start_outcome(
    recorded: &Recorded,
    desired: Option<Desired>,
    vmm: &VmmState,
    exit_record: Option<ExitRecord>,
    out_of_memory: bool,
) -> StartOutcome {
    let start = recorded.launch.as_ref().map_or(recorded.begun_start(), |l| l.start);
    let status = vmm.status();
    let mut end = StartOutcome {
        start,
        at_ms: unix_ms(),
        workload: status.and_then(|s| s.workload),
        guest_ready: status.is_some_and(|s| s.guest_ready),
        boot: status.map(|s| s.times).unwrap_or_default(),
        ..StartOutcome::default()
    };
    let guest_problem = status.and_then(|s| s.guest_problem.clone());
    // If no agent saw the VMM end, only its exit record can say more.
    let (outcome, killed) = match vmm {
        VmmState::Exited(vmm) => (vmm.outcome.as_str(), vmm.killed),
        VmmState::Absent | VmmState::Running(_) => ("exit status unknown", false),
    };
    if let Some(exit_record) = exit_record {
        let guest_problem = exit_record.guest_problem.map(|text| printable(&text)).or(guest_problem);
        end.workload = exit_record.workload.or(end.workload);
        end.out_of_memory = exit_record.out_of_memory;
        end.fault = match &exit_record.reason {
            ExitReason::PowerOff | ExitReason::Reset | ExitReason::Killed => {
                guest_problem.map(|text| format!("{FROM_GUEST}: {text}"))
            }
            reason => Some(printable(&reason.to_string())),
        };
        end.exit = Some(printable_reason(exit_record.reason));
        // A guest that has rebooted is started again only if it was ready. If no agent ran, that is unknown
        // and assumed. If the guest cannot boot, its next start fails.
        end.guest_ready |= status.is_none() && end.exit == Some(ExitReason::Reset);
        return end;
    }
    let unwanted = desired.is_none_or(|w| !w.run || w.start > start);
    if killed || unwanted {
        end.exit = Some(ExitReason::Killed);
    } else if out_of_memory {
        end.fault = Some("it used more memory than its limit".into());
    } else {
        end.fault = Some(format!("its VMM ended without a record: {outcome}"));
    }
    end
}

#[cfg(test)]
mod tests {
    use std::fs;

    use blixard_agent_api::{HostPlan, VmPlan};

    use super::*;
    use crate::cgroup::CgroupTree;
    use crate::host::tests::host;
    use crate::vm::ExitedVmm;

    /// Plans a VM, and records that its VMM was launched in this boot.
    fn launched(host: &Host, boot: &str) -> VmId {
        let plan: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
        let (vm, start) = (plan.vm, plan.start);
        host.core().set_plan(HostPlan { vms: vec![plan], ..HostPlan::default() });
        host.record(Record::Begin { vm, start, at_ms: 1, plan: None }).unwrap();
        host.record(Record::Launching { vm, start, boot: boot.into(), writes: vec![] }).unwrap();
        vm
    }

    fn write_exit_record(host: &Host, vm: VmId, reason: ExitReason, events: Vec<FlightEvent>) {
        let record = ExitRecord {
            vm,
            reason,
            workload: None,
            guest_problem: None,
            events,
            unassigned: false,
            out_of_memory: false,
            standby: None,
            changes: std::collections::BTreeMap::new(),
        };
        let files = host.config.files_of(vm);
        fs::create_dir_all(&files).unwrap();
        fs::write(files.join(launch::EXIT_RECORD), serde_json::to_vec(&record).unwrap()).unwrap();
    }

    fn recorded_end(host: &Host, vm: VmId) -> StartOutcome {
        record_exit(host, vm).unwrap();
        let recorded = host.core().vms[&vm].recorded.clone();
        *recorded.unwrap().end.unwrap()
    }

    fn event(ms: u64) -> FlightEvent {
        FlightEvent { at_us: ms * 1000, what: "vcpu0".into(), event: format!("step\n{ms}") }
    }

    #[test]
    fn the_log_gets_the_sixteen_newest_events_of_a_vmm_in_one_line() {
        let events: Vec<FlightEvent> = (1..=20).map(event).collect();
        let line = last_events(&events);
        assert!(line.starts_with("-15ms vcpu0: step5; -14ms vcpu0: step6; "), "{line}");
        assert!(line.ends_with("; -0ms vcpu0: step20"), "{line}");
    }

    #[test]
    fn a_fault_in_the_exit_record_is_recorded_without_control_characters() {
        let folder = tempfile::tempdir().unwrap();
        let host = host(folder.path());
        let vm = launched(&host, &host.boot_id);
        write_exit_record(
            &host,
            vm,
            ExitReason::GuestFault { detail: "triple\r fault".into() },
            vec![event(1)],
        );
        let end = recorded_end(&host, vm);
        assert_eq!(end.fault.as_deref(), Some("the guest stopped with a fault: triple fault"));
        assert_eq!(end.exit, Some(ExitReason::GuestFault { detail: "triple fault".into() }));
    }

    #[test]
    fn a_vmm_that_was_killed_for_its_memory_is_recorded_with_that_reason() {
        for (kills, fault) in [
            (1, "it used more memory than its limit"),
            (0, "its VMM ended without a record: exit status unknown"),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let mut host = host(folder.path());
            let tree = CgroupTree::of_others(folder.path());
            host.cgroups = Ok(Some(tree.clone()));
            let vm = launched(&host, &host.boot_id);
            fs::create_dir(tree.leaf(vm)).unwrap();
            fs::write(tree.leaf(vm).join("memory.events"), format!("max 9\noom 2\noom_kill {kills}\n"))
                .unwrap();
            assert_eq!(recorded_end(&host, vm).fault.as_deref(), Some(fault));
        }
    }

    #[test]
    fn a_reboot_of_the_host_has_interrupted_a_vm_unless_its_guest_had_ended() {
        for (reason, interrupted) in [(ExitReason::Killed, true), (ExitReason::PowerOff, false)] {
            let folder = tempfile::tempdir().unwrap();
            let host = host(folder.path());
            let vm = launched(&host, "an earlier boot");
            write_exit_record(&host, vm, reason, vec![]);
            let end = recorded_end(&host, vm);
            assert_eq!((end.interrupted, end.fault), (interrupted, None));
        }
    }

    #[test]
    fn a_guest_that_rebooted_while_no_agent_was_there_counts_as_ready() {
        let vm: VmId = "01ARZ3NDEKTSV4RRFFQ69G5FAV".parse().unwrap();
        let was_ready = |reason, vmm: &VmmState| {
            let record = ExitRecord {
                vm,
                reason,
                workload: None,
                guest_problem: None,
                events: vec![],
                unassigned: false,
                out_of_memory: false,
                standby: None,
                changes: std::collections::BTreeMap::new(),
            };
            start_outcome(&Recorded::default(), None, vmm, Some(record), false).guest_ready
        };
        assert!(was_ready(ExitReason::Reset, &VmmState::Absent));
        assert!(!was_ready(ExitReason::PowerOff, &VmmState::Absent));
        let status =
            serde_json::from_str(r#"{"vm":"01ARZ3NDEKTSV4RRFFQ69G5FAV","phase":"running"}"#).unwrap();
        let seen = ExitedVmm { outcome: String::new(), status: Some(status), killed: false };
        assert!(!was_ready(ExitReason::Reset, &VmmState::Exited(seen)), "an agent saw that it was not ready");
    }
}
