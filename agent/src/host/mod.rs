//! The state that all threads share, and the report built from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_agent_api::report::Capacity;
use blixard_agent_api::{BlobRef, Digest, HostPlan, HostReport, VmPlan};
use blixard_netd_api::{NetdClient, NetworkSpec};
use blixard_vmm_api::VmId;
use blixard_vmm_api::locks::ignore_poison;

use crate::cgroup::CgroupTree;
use crate::config::Config;
use crate::error::sentence;
use crate::freezer::Freezer;
use crate::jail::Program;
use crate::ledger::{Ledger, LedgerError, Position};
use crate::record::{Record, Recorded, Slot};
use crate::steps::{Desired, Observed, Step, steps};
use crate::store::Store;
use crate::system;
use crate::vm::{Vm, VmmState};
use crate::vmm_watch::Watch;
use crate::volume::{self, Space, VolumeDriver};

pub(crate) mod kept;
pub(crate) mod named;
pub(crate) mod snapshots;
pub(crate) mod templates;

use kept::Kept;
use named::Named;
use snapshots::Snapshots;
use templates::{TemplateLimits, Templates};

/// Time between two checks in [`Host::wait_for`].
const POLL_PAUSE: Duration = Duration::from_millis(100);
/// Time after which the processors are counted again. A host can get more while it runs.
const CPUS_PAUSE: Duration = Duration::from_secs(30);

/// Everything that the agent's threads share.
#[derive(Debug)]
pub struct Host {
    /// The configuration.
    pub config: Config,
    /// The ledger.
    pub ledger: Ledger,
    /// The content store.
    pub store: Store,
    /// The storage for volumes.
    pub volumes: Box<dyn VolumeDriver>,
    /// Kept volumes, whose VMs have left this host.
    pub kept: Kept,
    /// Templates, from which VMs start warm.
    pub(crate) templates: Templates,
    /// The cgroups, or why there are none; `Ok(None)` with `--no-cgroup`.
    pub cgroups: Result<Option<CgroupTree>, String>,
    /// The VMM's program, or why it cannot be started.
    pub program: Result<Program, String>,
    /// Client of netd, for networks and nics.
    pub netd: NetdClient,
    /// Waits for the events and the end of VMMs.
    pub watch: Watch,
    /// Boot id of the host.
    pub boot_id: String,
    /// Memory of the host in MiB.
    pub memory_mib: u64,
    /// Holds the lease, and freezes VMs when it ends.
    pub freezer: Arc<Freezer>,
    /// When the processors were last counted, and their number.
    cpus: Mutex<Option<(Instant, u32)>>,
    core: Mutex<Core>,
    /// Wakes the reconcile loop.
    pub wake: Condvar,
    report_changed: Condvar,
    /// Notified when the lease has changed.
    pub lease_changed: Condvar,
}

/// The shared state that changes.
#[derive(Debug, Default)]
pub struct Core {
    /// The stored plan; `None` before the first one.
    pub plan: Option<Arc<HostPlan>>,
    /// The VMs of the stored plan.
    pub planned: BTreeMap<VmId, Arc<VmPlan>>,
    /// VMs that users removed, according to the newest plan.
    pub removed: BTreeSet<VmId>,
    /// Names of VMs that are here and no longer planned.
    pub names: BTreeMap<VmId, String>,
    /// Volumes that had no record when the agent started, with their sizes in bytes.
    pub strays: BTreeMap<VmId, u64>,
    /// VMs that are planned, recorded or observed.
    pub vms: BTreeMap<VmId, Vm>,
    /// VMs that the reconcile loop must check.
    pub dirty: BTreeSet<VmId>,
    /// When to check a VM again.
    pub timers: BTreeSet<(Instant, VmId)>,
    /// See [`Host::freezer`].
    freezer: Arc<Freezer>,
    /// Snapshots, from which forks continue.
    pub snapshots: Snapshots,
    /// The slot of the guest of a template, while it runs.
    pub template_slot: Option<Slot>,
    /// Named volumes, which belong to no VM.
    pub named: Named,
    /// Networks that exist as specified.
    pub networks: BTreeMap<String, NetworkSpec>,
    /// VMs whose published ports have changed. If they run, netd must get their new ports.
    pub republished: BTreeSet<VmId>,
    /// Largest packet in bytes on the way to the outside, if netd knows it.
    pub path_mtu: Option<u32>,
    /// When to check next what belongs to no single VM: networks, content, snapshots, kept volumes.
    pub host_check_due: Option<Instant>,
    /// A worker is checking it.
    pub host_check_runs: bool,
    /// Set when the host shuts down: the time by which all VMs have to end.
    pub closes_at: Option<Instant>,
    /// Problems of the host as a whole, by subject.
    pub problems: BTreeMap<&'static str, String>,
    instance: u64,
    revision: u64,
}

impl Host {
    /// Opens what the agent uses on this host, before anything is observed. Returns the recorded state of the
    /// VMs, too.
    ///
    /// # Errors
    /// What cannot be opened, as one sentence.
    pub fn open(
        config: Config,
        cgroups: Result<Option<CgroupTree>, String>,
    ) -> Result<(Self, BTreeMap<VmId, Recorded>), String> {
        let (ledger, recorded) = Ledger::open(&config.state.join("ledger")).map_err(|e| sentence(&e))?;
        let freezer = Arc::new(Freezer::new(cgroups.clone().ok().flatten()));
        let host = Self {
            ledger,
            program: Program::load(&config.vmm).map_err(|e| sentence(&e)),
            store: Store::open(&config.state.join("blobs")).map_err(|e| sentence(&e))?,
            volumes: volume::open(&config)?,
            kept: Kept::default(),
            templates: Templates::new(TemplateLimits {
                count: config.templates.into(),
                bytes: u64::from(config.templates_mib) << 20,
            }),
            cgroups,
            netd: NetdClient::new(config.netd.clone()),
            watch: Watch::new().map_err(|e| format!("cannot watch VMMs: {e}"))?,
            boot_id: system::boot_id()?,
            memory_mib: system::memory_mib()?,
            core: Mutex::new(Core {
                freezer: Arc::clone(&freezer),
                instance: system::random()?,
                revision: 1,
                ..Core::default()
            }),
            freezer,
            cpus: Mutex::default(),
            wake: Condvar::new(),
            report_changed: Condvar::new(),
            lease_changed: Condvar::new(),
            config,
        };
        Ok((host, recorded))
    }

    /// Locks the shared state. Hold it only briefly, and wait for nothing meanwhile except the ledger, whose
    /// disk may hang.
    pub fn core(&self) -> MutexGuard<'_, Core> {
        ignore_poison(self.core.lock())
    }

    /// Waits until the reconcile loop may have work, or until `deadline`.
    pub fn wait_for_work<'a>(
        &self,
        core: MutexGuard<'a, Core>,
        deadline: Option<Instant>,
    ) -> MutexGuard<'a, Core> {
        match deadline {
            None => ignore_poison(self.wake.wait(core)),
            Some(at) => {
                let left = at.saturating_duration_since(Instant::now());
                ignore_poison(self.wake.wait_timeout(core, left)).0
            }
        }
    }

    /// Changes one VM, which is added if it is unknown. Wakes the reconcile loop, and requests that wait for
    /// a new report.
    pub fn change<R>(&self, vm: VmId, change: impl FnOnce(&mut Vm) -> R) -> R {
        let mut core = self.core();
        let answer = change(core.vms.entry(vm).or_default());
        core.dirty.insert(vm);
        self.refresh(&mut core, vm);
        self.wake.notify_one();
        answer
    }

    /// Like [`Self::change`], but only for a VM that is known.
    pub fn change_known<R>(&self, vm: VmId, change: impl FnOnce(&mut Vm) -> R) -> Option<R> {
        let mut core = self.core();
        let answer = change(core.vms.get_mut(&vm)?);
        core.dirty.insert(vm);
        self.refresh(&mut core, vm);
        self.wake.notify_one();
        Some(answer)
    }

    /// Appends a record and updates the recorded state under one lock, so that the ledger is never rewritten
    /// in between.
    ///
    /// # Errors
    /// The ledger cannot be written.
    pub fn record(&self, record: Record) -> Result<Position, LedgerError> {
        self.change(record.vm(), |entry| {
            let position = self.ledger.append(&record)?;
            entry.recorded = record.apply(entry.recorded.take());
            Ok(position)
        })
    }

    /// Checks a VM again at this time.
    pub fn check_at(&self, at: Instant, vm: VmId) {
        self.core().timers.insert((at, vm));
        // The loop may be waiting for a later time.
        self.wake.notify_one();
    }

    /// Rebuilds the report of one VM. If it has changed, this wakes the requests that wait for a new report.
    pub fn refresh(&self, core: &mut Core, vm: VmId) {
        let planned = core.planned.get(&vm).cloned();
        let snapshot = planned.as_ref().and_then(|plan| plan.fork).map(|fork| core.snapshots.state_of(&fork));
        let instance = core.instance;
        let Some(entry) = core.vms.get_mut(&vm) else { return };
        if let Some(at) = entry.update_volatile(Instant::now()) {
            core.timers.insert((at, vm));
        }
        if entry.update_report(vm, planned.as_deref(), snapshot, &self.store) {
            core.revision += 1;
            tracing::trace!(%vm, instance, revision = core.revision, "report");
            self.report_changed.notify_all();
        }
    }

    /// Forgets a VM that is neither planned nor recorded and has no work left.
    pub fn forget(&self, core: &mut Core, vm: VmId) {
        let unwanted = core.plan.is_some() && !core.planned.contains_key(&vm);
        let done = |v: &Vm| v.recorded.is_none() && !v.vmm.is_running() && v.failing.is_none() && !v.busy;
        if unwanted && core.vms.get(&vm).is_some_and(done) {
            core.vms.remove(&vm);
            core.names.remove(&vm);
            core.revision += 1;
            self.report_changed.notify_all();
        }
    }

    /// From now on, stops all VMs and begins no start. The VMs have until this time to end.
    pub fn close(&self, until: Instant) {
        let mut guard = self.core();
        let core = &mut *guard;
        let until = core.closes_at.map_or(until, |earlier| earlier.min(until));
        core.closes_at = Some(until);
        for (vm, entry) in &mut core.vms {
            entry.ends_by = Some(until);
            core.timers.insert((until, *vm));
        }
        core.all_changed();
        self.wake.notify_one();
    }

    /// Waits until `reached` holds, or until `deadline`. Returns whether it holds.
    pub fn wait_for(&self, deadline: Instant, reached: impl Fn(&Core) -> bool) -> bool {
        let mut core = self.core();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if reached(&core) || left.is_zero() {
                return reached(&core);
            }
            // Not every change of a VM changes the report, so a notification may not come.
            core = ignore_poison(self.report_changed.wait_timeout(core, left.min(POLL_PAUSE))).0;
        }
    }

    /// Has the reconcile loop check the host as a whole as soon as possible.
    pub fn check_host_soon(&self) {
        self.core().host_check_due = Some(Instant::now());
        self.wake.notify_one();
    }

    /// Updates the report after the list of kept volumes has changed.
    pub fn kept_changed(&self) {
        self.core().revision += 1;
        self.report_changed.notify_all();
    }

    /// Wakes the requests that wait for a new report.
    pub fn notify_report(&self) {
        self.report_changed.notify_all();
    }

    /// Sets or clears a problem of the host as a whole.
    pub fn problem(&self, about: &'static str, problem: Option<String>) {
        let mut core = self.core();
        let before = match problem.clone() {
            Some(text) => core.problems.insert(about, text),
            None => core.problems.remove(about),
        };
        if before != problem {
            if let Some(text) = &problem {
                tracing::warn!(about, "{text}");
            }
            core.revision += 1;
            self.report_changed.notify_all();
        }
    }

    /// Updates the report and checks all planned VMs after content was added or removed.
    pub fn content_changed(&self) {
        let mut core = self.core();
        core.revision += 1;
        let all: Vec<VmId> = core.planned.keys().copied().collect();
        core.dirty.extend(all);
        self.report_changed.notify_all();
        self.wake.notify_one();
    }

    /// Returns the report as soon as it is newer than the one of this `instance` and `revision`, or at
    /// `deadline`.
    pub fn report_after(&self, instance: u64, revision: u64, deadline: Instant) -> HostReport {
        let mut core = self.core();
        while core.instance == instance && core.revision <= revision {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            core = ignore_poison(self.report_changed.wait_timeout(core, left)).0;
        }
        let mut report = self.report(&core);
        drop(core);
        if let Ok(Some(cgroups)) = &self.cgroups {
            for vm in report.vms.iter_mut().filter(|vm| vm.vmm_pid.is_some()) {
                vm.memory_bytes = cgroups.memory_bytes(vm.vm);
            }
        }
        report
    }

    fn report(&self, core: &Core) -> HostReport {
        let planned = core.plan.iter().flat_map(|plan| planned_content(plan));
        let missing: BTreeSet<BlobRef> = planned.filter(|blob| !self.store.has(blob)).collect();
        HostReport {
            revision: core.revision,
            agent_instance: core.instance,
            generation: core.plan.as_ref().map(|plan| plan.generation).unwrap_or_default(),
            vms: core.vms.values().filter_map(|vm| vm.report().cloned()).collect(),
            missing: missing.into_iter().collect(),
            blobs: self.store.list(),
            capacity: self.capacity(),
            problems: core.problems.values().cloned().collect(),
            leased: self.freezer.lease().is_some(),
            keeps_volumes: true,
            has_module_images: true,
            has_name_options: true,
            has_attachments: true,
            volumes: core.named.report(),
            kept: self.kept.list(),
        }
    }

    /// The number of processors. Finding it takes twenty system calls, and each start has several reports.
    fn cpus(&self) -> u32 {
        let mut counted = ignore_poison(self.cpus.lock());
        if counted.is_none_or(|(at, _)| at.elapsed() > CPUS_PAUSE) {
            let cpus = std::thread::available_parallelism();
            *counted = Some((Instant::now(), cpus.map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))));
        }
        counted.map_or(1, |(_, cpus)| cpus)
    }

    fn capacity(&self) -> Capacity {
        let Space { bytes, free_bytes } = self.volumes.space();
        Capacity {
            cpus: self.cpus(),
            memory_mib: self.memory_mib,
            disk_bytes: bytes,
            disk_free_bytes: free_bytes,
        }
    }

    /// The digests of all content that the stored plan names.
    pub fn planned_digests(&self, core: &Core) -> BTreeSet<Digest> {
        core.plan.iter().flat_map(|plan| planned_content(plan)).map(|blob| blob.digest).collect()
    }
}

/// All content that a plan names.
fn planned_content(plan: &HostPlan) -> impl Iterator<Item = BlobRef> + '_ {
    plan.blobs.iter().copied().chain(plan.vms.iter().flat_map(VmPlan::blobs))
}

/// What to do next for a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextAction {
    /// This step.
    Step(Step),
    /// Nothing, until an event or a timer.
    Nothing,
    /// Wait: the network of its nic does not exist.
    NoNetwork,
}

impl Core {
    /// Marks the report as changed, and all VMs to be checked.
    pub fn all_changed(&mut self) {
        self.revision += 1;
        let all: Vec<VmId> = self.vms.keys().copied().collect();
        self.dirty.extend(all);
    }

    /// Marks the report as changed.
    pub fn count_change(&mut self) {
        self.revision += 1;
    }

    /// Random number of this run of the agent.
    pub fn instance(&self) -> u64 {
        self.instance
    }

    /// The slots below `count` that are not in use, in ascending order.
    pub fn free_slots(&self, count: Slot) -> impl Iterator<Item = Slot> + use<> {
        let of_vms = self.vms.values().filter_map(|vm| Some(vm.recorded.as_ref()?.slot));
        let taken: BTreeSet<Slot> = of_vms.chain(self.template_slot).collect();
        (0..count).filter(move |slot| !taken.contains(slot))
    }

    /// The desired and the observed state of a VM.
    pub fn view(&mut self, vm: VmId, host: &Host) -> (Option<Desired>, Observed) {
        let plan = self.planned.get(&vm);
        let open = self.closes_at.is_none();
        let desired = plan.map(|plan| Desired::of(plan)).map(|d| Desired { run: d.run && open, ..d });
        let network =
            plan.and_then(|p| p.nic.as_ref()).is_none_or(|n| self.networks.contains_key(&n.spec.network));
        let Some(entry) = self.vms.get(&vm) else {
            return (desired, Observed::default());
        };
        let rebooted =
            entry.recorded.as_ref().is_some_and(|recorded| recorded.launched_before(&host.boot_id));
        // Only needed before the first start, and it costs a search.
        let unbegun = entry.recorded.as_ref().is_none_or(|recorded| recorded.begun.is_none());
        let kept = plan
            .filter(|_| unbegun && entry.observed.volume_bytes.is_none())
            .is_some_and(|plan| host.kept.has_volume_of(vm, plan.epoch));
        let observed = Observed {
            vmm: entry.vmm.is_running(),
            stop: entry.stop_progress(Instant::now()),
            // A VMM that has ended did run, even if the ledger could not store its process.
            launch_over: rebooted || matches!(entry.vmm, VmmState::Exited(_)),
            tap: entry.tap.is_some(),
            content: plan.is_some_and(|p| host.store.has_content_of(p)),
            network,
            snapshot: plan
                .and_then(|p| p.fork)
                .map(|fork| self.snapshots.state_of(&fork))
                .unwrap_or_default(),
            kept,
            removed: plan.is_none() && self.removed.contains(&vm),
            ..entry.observed.clone()
        };
        (desired, observed)
    }

    /// What to do next for a VM.
    pub fn next_action(&mut self, vm: VmId, host: &Host) -> NextAction {
        // Before the first plan arrives we cannot know which VMs to remove.
        if self.plan.is_none() {
            return NextAction::Nothing;
        }
        let (desired, observed) = self.view(vm, host);
        let Some(entry) = self.vms.get_mut(&vm) else { return NextAction::Nothing };
        let steps = steps(desired, entry.recorded.as_ref(), &observed);
        let wants_start = desired.is_some_and(|w| {
            let recorded = entry.recorded.as_ref();
            w.run && !observed.vmm && recorded.is_some_and(|k| k.begun_start() == w.start && k.end.is_none())
        });
        entry.note_waiting(wants_start && !observed.content);
        if entry.failing.as_ref().is_some_and(|failing| failing.retry_at > Instant::now()) {
            return NextAction::Nothing;
        }
        // Without a lease, a VM that may run elsewhere begins no start. A renewal checks all VMs again.
        let leased = self.planned.get(&vm).is_none_or(|plan| self.freezer.allows(plan));
        let first = steps.into_iter().next();
        entry.start.volume_wait = match (&first, self.planned.get(&vm)) {
            (Some(Step::Launch), Some(plan)) => self.named.wait_of(plan),
            (Some(step), _) if step.uses_volume() && self.named.is_locked(vm) => {
                Some("its disk is being copied or changed".into())
            }
            _ => None,
        };
        if entry.start.volume_wait.is_some() {
            // Not a failure: the volume's thread has the VM checked again.
            entry.failing = None;
            return NextAction::Nothing;
        }
        match first {
            Some(Step::Begin(_) | Step::Launch) if !leased => {
                // This is not a failure: the start continues with the next lease.
                entry.failing = None;
                NextAction::Nothing
            }
            Some(step) => NextAction::Step(step),
            None if wants_start && observed.content && !observed.network => NextAction::NoNetwork,
            None => {
                entry.failing = None;
                NextAction::Nothing
            }
        }
    }

    /// Whether this host has a VM that is recorded or runs, or a named volume.
    pub fn has_vms(&self) -> bool {
        self.named.has_any() || self.vms.values().any(|vm| vm.recorded.is_some() || vm.vmm.is_running())
    }

    /// Names of VMs that are here but not in this plan.
    pub fn leaving(&self, plan: &HostPlan) -> BTreeMap<VmId, String> {
        let planned: BTreeSet<VmId> = plan.vms.iter().map(|vm| vm.vm).collect();
        let gone = self.vms.keys().filter(|vm| !planned.contains(vm));
        gone.filter_map(|vm| Some((*vm, self.name_of(*vm)?.to_owned()))).collect()
    }

    /// The name of a VM or named volume that is here; `None` if its plan was lost.
    pub fn name_of(&self, vm: VmId) -> Option<&str> {
        let planned = self.planned.get(&vm).map(|plan| &plan.name);
        planned.or_else(|| self.names.get(&vm)).or_else(|| self.named.name_of(vm)).map(String::as_str)
    }

    /// Replaces the stored plan.
    pub fn set_plan(&mut self, plan: HostPlan) {
        self.freezer.set_plan(&plan);
        self.names = self.leaving(&plan);
        self.removed = plan.removed.iter().copied().collect();
        self.named.set_plan(&plan, &mut self.strays);
        let before = std::mem::take(&mut self.planned);
        self.planned = plan.vms.iter().map(|vm| (vm.vm, Arc::new(vm.clone()))).collect();
        let ports =
            |plan: &Arc<VmPlan>| plan.nic.as_ref().map(|nic| nic.spec.ports.clone()).unwrap_or_default();
        let has_other_ports =
            |(vm, plan): &(&VmId, &Arc<VmPlan>)| before.get(vm).map(ports).unwrap_or_default() != ports(plan);
        let republished: Vec<VmId> = self.planned.iter().filter(has_other_ports).map(|(vm, _)| *vm).collect();
        if !republished.is_empty() {
            self.host_check_due = Some(Instant::now());
        }
        self.republished.extend(republished);
        let changed =
            self.planned.iter().filter(|(vm, plan)| before.get(vm) != Some(plan)).map(|(vm, _)| *vm);
        let dropped = before.keys().filter(|vm| !self.planned.contains_key(vm)).copied();
        let look: Vec<VmId> = changed.chain(dropped).chain(self.vms.keys().copied()).collect();
        for vm in look {
            let entry = self.vms.entry(vm).or_default();
            let same = before.get(&vm) == self.planned.get(&vm);
            if let Some(size_bytes) = self.strays.remove(&vm) {
                entry.got_volume(size_bytes);
            }
            if let Some(failing) = entry.failing.as_mut().filter(|_| !same) {
                failing.retry_at = Instant::now();
            }
            self.dirty.insert(vm);
        }
        let networks: BTreeMap<_, _> = plan.networks.iter().map(|n| (n.name.clone(), n.clone())).collect();
        if networks != self.networks {
            self.networks.retain(|name, spec| networks.get(name) == Some(spec));
            self.host_check_due = Some(Instant::now());
        }
        if self.snapshots.has_others(&self.planned) {
            // The same check removes snapshots that belong to no VM.
            self.host_check_due = Some(Instant::now());
        }
        self.plan = Some(Arc::new(plan));
        self.revision += 1;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::Settings;

    /// A host without cgroups, whose folders are in `folder`.
    pub fn host(folder: &Path) -> Host {
        let (state, run) = (folder.join("state"), folder.join("run"));
        for folder in [&state, &run] {
            std::fs::create_dir_all(folder).unwrap();
        }
        let settings = Settings {
            node_lease: Some(run.join("node.json")),
            vmm: Some("/nowhere".into()),
            state: Some(state),
            run: Some(run),
            no_cgroup: true,
            ..Settings::default()
        };
        Host::open(Config::new(settings, None).unwrap(), Ok(None)).unwrap().0
    }
}
