//! Leases. The cluster may give up a host and start its VMs elsewhere. Leases ensure that such a VM no longer
//! runs here then.
//!
//! The node renews the lease by sending its end as a time of CLOCK_BOOTTIME, which also counts while the host
//! sleeps and is the same for node and agent. When that time has passed, VMs whose plan says so are frozen,
//! and none of them is started. A renewal thaws them. The node renews only when its plan is as new as what
//! the voters know. So a VM that was placed elsewhere in the meantime is no longer planned here, and is
//! killed without being thawed.
//!
//! A VM is frozen through its cgroup, or by SIGSTOP if it has none. Neither needs a reply of the VMM.
//!
//! Two threads do this. The freezer freezes VMs when the lease ends, and waits for nothing that may depend on
//! a disk. [`run`] updates the shared state to match what is frozen, thaws VMs, and repeats failed attempts.
//!
//! Both need a running agent. In case it does not run, the guard is a separate process that reads the same
//! files.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_agent_api::client::LEASE_FILE;
use blixard_agent_api::{Generation, Problem, ProblemKind, Start, VmPlan};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use crate::error::{refused, sentence};
use crate::host::{Core, Host};
use crate::lease_file::{LEASE_MS_MAX, Lease, MARKER, allows, ended_lease, extended};
use crate::system::boottime_ms;
use crate::vm::Vm;
use crate::vmm_watch::VmmProcess;
use crate::{durable, lease_lock};

/// How often VMs are checked while there is a lease. A failed attempt to freeze or thaw is repeated by this.
const CHECK_PAUSE: Duration = Duration::from_millis(250);

/// Whether a VM with a VMM must be frozen or thawed. `None`: it stays as it is, because it is about to be
/// ended. A frozen VM is then killed without being thawed. Pure.
fn must_freeze(
    lease: Option<&Lease>,
    now_ms: u64,
    plan: Option<&VmPlan>,
    runs: Option<Start>,
) -> Option<bool> {
    let plan = plan?;
    if !allows(lease, now_ms, plan) {
        return Some(true);
    }
    (runs == Some(plan.start)).then_some(false)
}

/// Which start this VMM belongs to.
fn start_of(entry: &Vm) -> Option<Start> {
    let launch = entry.recorded.as_ref().and_then(|recorded| recorded.launch.as_ref());
    launch.map(|launch| launch.start)
}

/// Locked while one lease replaces another.
static RENEWING: Mutex<()> = Mutex::new(());

/// Handles a plan which says that there are leases, on a host that has none yet: its state folder is new or
/// was lost. VMs that may run elsewhere then wait for the first renewal, as after a reboot. If VMs already
/// run here, nothing changes, because the node will renew the lease in a moment.
///
/// # Errors
/// The marker file cannot be written.
pub fn begin(host: &Host) -> std::io::Result<()> {
    let runs = |vm: &Vm| vm.recorded.is_some() && vm.vmm.is_running();
    if host.freezer.lease().is_some() || host.core().vms.values().any(|vm| runs(vm)) {
        return Ok(());
    }
    let _one_at_a_time = ignore_poison(RENEWING.lock());
    if host.freezer.lease().is_none() {
        durable::replace(&host.config.state.join(MARKER), b"")?;
        host.freezer.set_lease(Some(ended_lease(&host.boot_id)));
        host.core().all_changed();
        host.notify_report();
        host.lease_changed.notify_all();
    }
    Ok(())
}

/// Renews the lease, or ends the use of leases (`None`). A renewal works even while the disk of the state
/// folder hangs.
///
/// # Errors
/// The plan here is older than `generation`, or the lease cannot be stored.
pub fn renew(host: &Host, until_ms: Option<u64>, generation: Generation) -> Result<(), Problem> {
    let wrong =
        |error: std::io::Error| refused(ProblemKind::Host, format!("cannot store the lease: {error}"));
    if until_ms.is_some_and(|until_ms| until_ms > boottime_ms().saturating_add(LEASE_MS_MAX)) {
        let text = format!("a lease can last at most {LEASE_MS_MAX} ms");
        return Err(refused(ProblemKind::Invalid, text));
    }
    let planned = host.freezer.planned();
    if planned < generation {
        let text = format!("the stored plan is {planned}, but the lease needs plan {generation}");
        return Err(refused(ProblemKind::NotNow, text));
    }
    let one_at_a_time = ignore_poison(RENEWING.lock());
    let before = host.freezer.lease();
    let mark = host.config.state.join(MARKER);
    match until_ms {
        // Store this before the report says that leases are enforced, so that it stays true after a power
        // loss.
        Some(_) if before.is_none() => durable::replace(&mark, b"").map_err(wrong)?,
        Some(_) => {}
        None => durable::remove_file(&mark).map_err(wrong)?,
    }
    // Never shorten the lease: a renewal that arrives late changes nothing.
    let least_ms = before.as_ref().map_or(0, |lease| lease.until_ms);
    let lease = until_ms.map(|ms| Lease { boot: host.boot_id.clone(), until_ms: ms.max(least_ms) });
    let (changed, over) = (before.is_some() != lease.is_some(), replace_lease(host, lease).map_err(wrong)?);
    host.freezer.note_renewal();
    // The next renewal must not wait for the shared state.
    drop(one_at_a_time);
    if changed || over {
        announce_change(host, over);
    }
    Ok(())
}

/// Extends the lease as the node's own file allows, until the node renews it or it ends. An agent that adopts
/// thousands of VMs takes no renewals for longer than a lease lasts.
pub fn follow_node(host: &Host) {
    // VMs that are not adopted yet would be mistaken for starting ones. `run` reads the states later.
    while extend(host, || host.freezer.lease_without_node(), false) {
        std::thread::sleep(CHECK_PAUSE);
    }
}

/// Extends the lease once as the node's own file allows, also after its end.
pub fn take_from_file(host: &Host) {
    extend(host, || host.freezer.lease(), true);
}

/// Extends the `current` lease to that in the node's file. Returns whether there is one.
fn extend(host: &Host, current: impl FnOnce() -> Option<Lease>, has_adopted: bool) -> bool {
    let one_at_a_time = ignore_poison(RENEWING.lock());
    let Some(before) = current() else { return false };
    let lease = extended(before.clone(), &host.config.node_lease, host.freezer.planned());
    let replaced = if lease == before { Ok(false) } else { replace_lease(host, Some(lease)) };
    drop(one_at_a_time);
    match replaced {
        Ok(true) => announce_change(host, has_adopted),
        Ok(false) => {}
        Err(error) => tracing::warn!(%error, "cannot store the lease"),
    }
    true
}

/// Has all VMs checked because leases have begun or ended, or because one was renewed when it was `over`.
fn announce_change(host: &Host, over: bool) {
    tracing::info!(leased = host.freezer.lease().is_some(), over, "leases changed");
    let mut core = host.core();
    if over {
        read_frozen_states(host, &mut core);
    }
    core.all_changed();
    host.wake.notify_one();
    host.notify_report();
    host.lease_changed.notify_all();
}

/// Replaces the lease, for the guard and for this process. Returns whether the old one had ended.
fn replace_lease(host: &Host, lease: Option<Lease>) -> std::io::Result<bool> {
    let path = host.config.run.join(LEASE_FILE);
    // The guard waits for this lock no longer than `lease_lock::TIME_MAX`, so only files in memory are
    // written meanwhile.
    let _held = lease_lock::take(&host.config.run).map_err(std::io::Error::other)?;
    match &lease {
        Some(lease) => durable::put(&path, &serde_json::to_vec(lease)?)?,
        None => durable::remove_file(&path)?,
    }
    Ok(host.freezer.set_lease(lease))
}

/// Asks the kernel which VMs are frozen, because guard and freezer do not report it. Where that stays
/// unknown, the VM is frozen or thawed again.
fn read_frozen_states(host: &Host, core: &mut Core) {
    let Ok(Some(tree)) = &host.cgroups else {
        let running = core.vms.values_mut().filter_map(|entry| entry.vmm.running_mut());
        running.for_each(|vmm| vmm.frozen = None);
        return;
    };
    for (vm, entry) in &mut core.vms {
        let frozen = tree.freeze_requested(*vm).ok();
        if let Some(vmm) = entry.vmm.running_mut() {
            vmm.frozen = frozen;
        } else if frozen == Some(true) && !host.freezer.holds(*vm) {
            // The guard froze it before its VMM was known. The worker that is starting the VM waits for it.
            let planned = core.planned.get(vm).map(|plan| plan.start);
            let held = if planned.is_some() && planned == start_of(entry) { Ok(()) } else { tree.kill(*vm) };
            if let Err(error) = held.and_then(|()| tree.freeze(*vm, false)) {
                tracing::warn!(%vm, error = sentence(&error), "cannot thaw a VM that is being started");
            }
        }
    }
}

/// Updates the shared state to match what is frozen, until the agent ends.
pub fn run(host: &Arc<Host>) -> ! {
    loop {
        if host.freezer.complete_interrupted() || host.freezer.is_settling() {
            read_frozen_states(host, &mut host.core());
        }
        enforce(host);
        let core = host.core();
        let Some(lease) = host.freezer.lease() else {
            // Setting a lease wakes this thread.
            drop(ignore_poison(host.lease_changed.wait(core)));
            continue;
        };
        let left = Duration::from_millis(lease.until_ms.saturating_sub(boottime_ms()));
        let wait = if left.is_zero() { CHECK_PAUSE } else { left.min(CHECK_PAUSE) };
        drop(ignore_poison(host.lease_changed.wait_timeout(core, wait)));
    }
}

/// A VM that must be frozen or thawed.
struct FreezeChange {
    plan: Arc<VmPlan>,
    freeze: bool,
    vmm: Arc<VmmProcess>,
}

/// Checks each VM once.
fn enforce(host: &Host) {
    let (now_ms, lease) = (boottime_ms(), host.freezer.lease());
    let due: Vec<FreezeChange> = {
        let core = host.core();
        core.vms
            .iter()
            .filter_map(|(vm, entry)| change_needed(&core, lease.as_ref(), now_ms, *vm, entry))
            .collect()
    };
    freeze_or_thaw(host, due);
}

/// What to do with a VM, if anything.
fn change_needed(
    core: &Core,
    lease: Option<&Lease>,
    now_ms: u64,
    vm: VmId,
    entry: &Vm,
) -> Option<FreezeChange> {
    let plan = core.planned.get(&vm)?;
    let freeze = must_freeze(lease, now_ms, Some(plan), start_of(entry))?;
    // After a restart of the agent the state is unknown, so the VM is frozen or thawed in any case.
    let vmm = entry.vmm.running().filter(|vmm| vmm.frozen != Some(freeze))?;
    Some(FreezeChange { plan: Arc::clone(plan), freeze, vmm: Arc::clone(&vmm.process) })
}

/// First sends all requests and then waits for them: thousands of VMs freeze as fast as one.
fn freeze_or_thaw(host: &Host, due: Vec<FreezeChange>) {
    let results: Vec<(FreezeChange, Result<(), String>)> = due
        .into_iter()
        .map(|due| {
            let result = if due.freeze {
                host.freezer.freeze(due.plan.vm, &due.vmm)
            } else {
                host.freezer.thaw(&due.plan, &due.vmm)
            };
            (due, result)
        })
        .collect();
    for (FreezeChange { plan, freeze, vmm }, result) in results {
        let vm = plan.vm;
        match result.and_then(|()| wait(host, vm, freeze)) {
            Ok(()) => {
                // The VM may have another VMM by now, to which this result does not apply.
                let before = host.change_known(vm, |entry| {
                    let running = entry.vmm.running_mut().filter(|now| Arc::ptr_eq(&now.process, &vmm));
                    running?.frozen.replace(freeze)
                });
                if freeze || before == Some(Some(true)) {
                    tracing::warn!(%vm, freeze, "lease: VM {}", if freeze { "frozen" } else { "thawed" });
                }
            }
            // The next check tries again. A VM that has ended meanwhile is not found then.
            Err(error) => tracing::warn!(%vm, freeze, error, "cannot freeze or thaw a VM"),
        }
    }
}

fn wait(host: &Host, vm: VmId, freeze: bool) -> Result<(), String> {
    match &host.cgroups {
        Ok(Some(tree)) => tree.wait_until_frozen(vm, freeze).map_err(|e| sentence(&e)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::HostPlan;
    use blixard_agent_api::plan::OnLeaseEnd;
    use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
    use nix::unistd::Pid;

    use super::*;
    use crate::host::tests::host;
    use crate::process;
    use crate::record::{Launch, Recorded};
    use crate::vmm_link;

    fn plan(start: u64, on_lease_end: OnLeaseEnd) -> VmPlan {
        let mut plan: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
        plan.start = Start(start);
        plan.on_lease_end = on_lease_end;
        plan
    }

    #[test]
    fn at_the_end_of_the_lease_those_that_may_run_elsewhere_freeze_and_the_others_run_on() {
        let lease = Lease { boot: "b".into(), until_ms: 100 };
        let (freeze, run_on) = (plan(1, OnLeaseEnd::Freeze), plan(1, OnLeaseEnd::RunOn));
        assert!(allows(Some(&lease), 99, &freeze) && !allows(Some(&lease), 100, &freeze));
        assert!(allows(Some(&lease), 100, &run_on), "it waits");
        assert!(allows(None, u64::MAX, &freeze), "a host without leases");
    }

    #[test]
    fn what_was_placed_again_or_is_no_longer_planned_is_never_thawed() {
        let lease = Lease { boot: "b".into(), until_ms: 100 };
        let freeze =
            |now_ms, plan: Option<&VmPlan>, runs| must_freeze(Some(&lease), now_ms, plan, Some(Start(runs)));
        let (current, next) = (plan(1, OnLeaseEnd::Freeze), plan(2, OnLeaseEnd::Freeze));
        assert_eq!(freeze(50, Some(&current), 1), Some(false), "its placement holds");
        assert_eq!(freeze(100, Some(&current), 1), Some(true));
        assert_eq!(freeze(50, None, 1), None, "also by an agent that has just begun and knows nothing of it");
        assert_eq!(freeze(50, Some(&next), 1), None);
        assert_eq!(freeze(100, Some(&next), 1), Some(true));
    }

    #[test]
    fn a_vmm_that_becomes_known_after_the_lease_has_ended_is_frozen_before_anybody_looks_for_it() {
        let folder = tempfile::tempdir().unwrap();
        let host = host(folder.path());
        let freeze = plan(1, OnLeaseEnd::Freeze);
        let vm = freeze.vm;
        host.core().set_plan(HostPlan { vms: vec![freeze], ..HostPlan::default() });
        let attach = |until_ms| {
            host.freezer.set_lease(Some(Lease { boot: "b".into(), until_ms }));
            let launch = Launch { start: Start(1), boot: "b".into(), process: None, writes: vec![] };
            host.change(vm, |entry| {
                entry.recorded = Some(Recorded { launch: Some(launch), ..Recorded::default() });
            });
            let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
            let pid = i32::try_from(child.id()).unwrap();
            let vmm = VmmProcess { pid, pidfd: process::open(pid).unwrap(), stderr: None };
            vmm_link::attach(&host, vm, vmm).unwrap();
            let stopped = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WUNTRACED | WaitPidFlag::WNOHANG));
            let frozen = host.core().vms[&vm].vmm.running().unwrap().frozen;
            child.kill().unwrap();
            child.wait().unwrap();
            (frozen, stopped.unwrap())
        };
        let (frozen, stopped) = attach(boottime_ms());
        assert_eq!(frozen, Some(true));
        assert!(matches!(stopped, WaitStatus::Stopped(..) | WaitStatus::StillAlive), "{stopped:?}");
        let (frozen, stopped) = attach(boottime_ms() + 600_000);
        assert_eq!((frozen, stopped), (None, WaitStatus::StillAlive), "its lease holds");
    }

    #[test]
    fn while_the_state_waits_for_a_disk_leases_are_renewed_and_end_in_time() {
        let folder = tempfile::tempdir().unwrap();
        let host = Arc::new(host(folder.path()));
        let freeze = plan(1, OnLeaseEnd::Freeze);
        let vm = freeze.vm;
        host.core().set_plan(HostPlan { vms: vec![freeze], ..HostPlan::default() });
        renew(&host, Some(boottime_ms() + 1000), Generation(0)).unwrap();
        let freezer = Arc::clone(&host.freezer);
        // Ends with the test's process.
        std::thread::spawn(move || freezer.run().unwrap());
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let vmm = VmmProcess { pid, pidfd: process::open(pid).unwrap(), stderr: None };
        vmm_link::attach(&host, vm, vmm).unwrap();

        // Like a thread that appends a record to the ledger.
        let state = host.core();
        let until = boottime_ms() + 1500;
        let (tell, renewed) = std::sync::mpsc::channel();
        let renewing = Arc::clone(&host);
        std::thread::spawn(move || tell.send(renew(&renewing, Some(until), Generation(0))));
        let renewed = renewed.recv_timeout(Duration::from_millis(900));
        let stopped = || {
            let flags = WaitPidFlag::WUNTRACED | WaitPidFlag::WNOHANG;
            waitpid(Pid::from_raw(pid), Some(flags)) != Ok(WaitStatus::StillAlive)
        };
        while !stopped() && boottime_ms() < until + 5000 {
            std::thread::sleep(Duration::from_millis(5));
        }
        let end = boottime_ms();
        drop(state);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(renewed, Ok(Ok(())));
        assert!((until..until + 1000).contains(&end), "stopped {} ms after the end", end - until);
    }
}
