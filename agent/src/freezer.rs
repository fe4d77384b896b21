//! Freezes VMs when the lease ends, whatever the rest of the agent is waiting for.
//!
//! The shared state (`Core`) is locked while a record is appended to the ledger, which
//! can take as long as a disk hangs. So this module has its own copy of everything that freezing needs: the
//! lease, the VMs that keep running, and the VMMs. No thread waits for a disk while it holds the lock of this
//! copy.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use blixard_agent_api::{Generation, HostPlan, VmPlan};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;
use nix::sys::timerfd::{ClockId, TimerFd, TimerFlags};

use crate::cgroup::CgroupTree;
use crate::error::sentence;
use crate::lease_file::{self, Lease};
use crate::process;
use crate::system::{boottime_ms, sleep_until};
use crate::terms::Terms;
use crate::vmm_watch::VmmProcess;

/// Pause before another attempt to freeze a VM.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// For how long after a late renewal the guard may still be freezing VMs.
const SETTLING: Duration = Duration::from_secs(2);

/// Everything that is needed to freeze VMs.
#[derive(Debug, Default)]
pub struct Freezer {
    /// Without cgroups VMMs are stopped by a signal.
    cgroups: Option<CgroupTree>,
    state: Mutex<State>,
    /// Notified when the lease has changed.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// `None` on a host without leases.
    lease: Option<Lease>,
    /// When a lease was last renewed after its end.
    renewed_late: Option<Instant>,
    terms: Terms,
    /// The plan says to which cluster it belongs.
    names_cluster: bool,
    /// Process of the node that sent the newest plan; `None` if that plan was refused because it is of
    /// another cluster.
    node: Option<i32>,
    /// A node has renewed the lease, or the node of another cluster has sent a plan.
    has_heard_node: bool,
    vmms: BTreeMap<VmId, Weak<VmmProcess>>,
    /// The length of `vmms` when the ended ones were last removed.
    vmms_kept: usize,
}

impl State {
    fn is_over(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| lease.until_ms <= boottime_ms())
    }

    /// The VMs that must not run without a lease.
    fn due(&self) -> impl Iterator<Item = (VmId, Arc<VmmProcess>)> {
        let vmms = self.vmms.iter().filter(|(vm, _)| !self.terms.run_on.contains(vm));
        vmms.filter_map(|(vm, vmm)| Some((*vm, vmm.upgrade()?)))
    }
}

impl Freezer {
    /// A freezer that knows of no lease and no VM.
    pub fn new(cgroups: Option<CgroupTree>) -> Self {
        Self { cgroups, ..Self::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        ignore_poison(self.state.lock())
    }

    /// The lease, until whose end VMs may run that may be started elsewhere; `None` on a host without leases.
    pub fn lease(&self) -> Option<Lease> {
        self.state().lease.clone()
    }

    /// Whether the lease of this host has ended.
    pub fn is_over(&self) -> bool {
        self.state().is_over()
    }

    /// Whether this VM may run now.
    pub fn allows(&self, plan: &VmPlan) -> bool {
        lease_file::allows(self.state().lease.as_ref(), boottime_ms(), plan)
    }

    /// Whether this VM must be frozen now. Unlike [`Self::allows`], this also works for VMs without a plan.
    pub fn holds(&self, vm: VmId) -> bool {
        let state = self.state();
        state.is_over() && !state.terms.run_on.contains(&vm)
    }

    /// Generation of the stored plan.
    pub fn planned(&self) -> Generation {
        self.state().terms.generation
    }

    /// Replaces the lease. Returns true if the old one had ended, so that VMs may be frozen because of it.
    pub fn set_lease(&self, lease: Option<Lease>) -> bool {
        let mut state = self.state();
        let over = state.is_over();
        state.lease = lease;
        if over {
            state.renewed_late = Some(Instant::now());
        }
        self.changed.notify_all();
        over
    }

    /// Whether the guard may still be freezing VMs whose lease has been renewed.
    pub fn is_settling(&self) -> bool {
        self.state().renewed_late.is_some_and(|at| at.elapsed() < SETTLING)
    }

    /// Sets which process of the node may renew leases for the cluster of the plan, if any.
    pub fn set_node(&self, node: Option<i32>) {
        let mut state = self.state();
        state.node = node;
        state.has_heard_node |= node.is_none();
    }

    /// Notes that the node has renewed the lease or ended the use of leases.
    pub fn note_renewal(&self) {
        self.state().has_heard_node = true;
    }

    /// The lease, if it has not ended and no node has renewed it since this agent started. It is `None` after
    /// a plan of another cluster.
    pub fn lease_without_node(&self) -> Option<Lease> {
        let state = self.state();
        state.lease.clone().filter(|_| !state.has_heard_node && !state.is_over())
    }

    /// Whether this process of the node may renew leases. A lease is about the VMs of one cluster. A node
    /// that has created another cluster in the meantime would say that no lease is needed any more, and VMs
    /// that the old cluster starts elsewhere would run twice.
    pub fn accepts_renewals_from(&self, node: i32) -> bool {
        let state = self.state();
        !state.names_cluster || state.node == Some(node)
    }

    /// The terms of the stored plan.
    pub fn terms(&self) -> Terms {
        self.state().terms.clone()
    }

    /// Takes over the terms of a plan.
    pub fn set_plan(&self, plan: &HostPlan) {
        self.set_terms(Terms::of(plan), plan);
    }

    /// Like [`Self::set_plan`], if the terms are known. The plan may lack VMs.
    pub fn set_terms(&self, terms: Terms, plan: &HostPlan) {
        let mut state = self.state();
        state.terms = terms;
        state.names_cluster = plan.cluster != 0;
        if state.is_over() {
            self.freeze_each(&state);
        }
    }

    /// Adds a VMM that has started. Returns true if it was frozen at once because the lease has ended.
    pub fn add(&self, vm: VmId, vmm: &Arc<VmmProcess>) -> bool {
        let mut state = self.state();
        if state.vmms.len() >= 2 * state.vmms_kept {
            state.vmms.retain(|_, vmm| vmm.strong_count() > 0);
            state.vmms_kept = state.vmms.len();
        }
        state.vmms.insert(vm, Arc::downgrade(vmm));
        let freeze = state.is_over() && !state.terms.run_on.contains(&vm);
        freeze && self.set_frozen(vm, vmm, true).is_ok()
    }

    /// Thaws a VM, unless the lease has ended meanwhile.
    ///
    /// # Errors
    /// Why it is not thawed, for people.
    pub fn thaw(&self, plan: &VmPlan, vmm: &VmmProcess) -> Result<(), String> {
        // Locked until the VM is thawed: if the lease ends now, the VM is frozen after that.
        let state = self.state();
        if !lease_file::allows(state.lease.as_ref(), boottime_ms(), plan) {
            return Err("the lease of this host has ended".into());
        }
        self.set_frozen(plan.vm, vmm, false)
    }

    /// Freezes a VM.
    ///
    /// # Errors
    /// Why it cannot be frozen, for people.
    pub fn freeze(&self, vm: VmId, vmm: &VmmProcess) -> Result<(), String> {
        self.set_frozen(vm, vmm, true)
    }

    fn set_frozen(&self, vm: VmId, vmm: &VmmProcess, freeze: bool) -> Result<(), String> {
        match &self.cgroups {
            Some(tree) => tree.freeze(vm, freeze).map_err(|e| sentence(&e)),
            None => process::set_stopped(&vmm.pidfd, freeze).map_err(|e| e.to_string()),
        }
    }

    /// Freezes all VMs that must not run without a lease. Returns what has failed.
    fn freeze_each(&self, state: &State) -> Vec<String> {
        let failed = state.due().filter_map(|(vm, vmm)| {
            let error = self.set_frozen(vm, &vmm, true).err()?;
            // The cgroup of a VM that has ended may be gone.
            (!process::has_ended(&vmm.pidfd)).then(|| format!("VM {vm}: {error}"))
        });
        failed.collect()
    }

    /// Like [`Self::freeze_each`]. With `at_once`, see [`CgroupTree::freeze_at_once`].
    fn freeze_all(&self, state: &State, at_once: bool) -> Vec<String> {
        let Some(tree) = &self.cgroups else { return self.freeze_each(state) };
        let (count, mut failed) = (if at_once { state.due().count() } else { 0 }, Vec::new());
        let released = tree.freeze_at_once(count, || failed = self.freeze_each(state));
        failed.extend(released.err().map(|error| sentence(&error)));
        failed
    }

    /// Completes the work of a guard or an agent that died while it had all VMs frozen. Returns whether there
    /// was any. VMs are then frozen as at the end of a lease, and the caller must thaw those that may run.
    /// All VMMs must have been adopted.
    pub fn complete_interrupted(&self) -> bool {
        let Some(tree) = self.cgroups.as_ref().filter(|tree| tree.is_root_frozen()) else { return false };
        let mut failed = self.freeze_each(&self.state());
        failed.extend(tree.thaw_root().err().map(|error| sentence(&error)));
        log_failures(&failed);
        true
    }

    /// Freezes VMs at the end of each lease, until the agent ends.
    ///
    /// # Errors
    /// The timer for the end of a lease failed.
    pub fn run(&self) -> io::Result<!> {
        // The clock of leases, which also counts while the host sleeps.
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?;
        // The last lease after whose end everything was frozen.
        let mut done = None;
        // The last lease after whose end that was tried. Further attempts leave the other VMs alone.
        let mut tried = None;
        loop {
            let nothing_to_do = |state: &mut State| state.lease.is_none() || state.lease == done;
            let waited = self.changed.wait_while(self.state(), nothing_to_do);
            let state = ignore_poison(waited);
            let lease = state.lease.clone();
            if !state.is_over() {
                drop(state);
                sleep_until(&timer, lease.map_or(0, |lease| lease.until_ms))?;
                continue;
            }
            let failed = self.freeze_all(&state, tried != lease);
            drop(state);
            if failed.is_empty() {
                done = lease;
                continue;
            }
            log_failures(&failed);
            tried = lease;
            std::thread::sleep(RETRY_PAUSE);
        }
    }
}

fn log_failures(failed: &[String]) {
    for error in failed {
        tracing::error!(error, "cannot freeze a VM whose lease has ended");
    }
}
