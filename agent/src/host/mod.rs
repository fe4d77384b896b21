//! The state that all threads share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, RwLock};
use std::time::{Duration, Instant};

use blixard_agent_api::Digest;
use blixard_netd_api::NetdClient;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::Baseline;
use blixard_vmm_api::share::Sharing;

use crate::cgroup::CgroupTree;
use crate::config::Config;
use crate::disk::stored::{Storages, StoredDisks};
use crate::disk::{self, DiskDriver};
use crate::error::sentence;
use crate::freezer::Freezer;
use crate::guest_init::{self, GuestInit};
use crate::histories::{Histories, Periods, TrackedDisks};
use crate::host_memory::HostMemory;
use crate::jail::Program;
use crate::ledger::{self, Ledger, LedgerError, Position};
use crate::record::{Record, Recorded};
use crate::share::declared;
use crate::store::Store;
use crate::system;
use crate::vm::{Change, Vm};
use crate::vmm_watch::Watch;

pub(crate) mod age;
mod checks;
pub(crate) mod copies;
mod early_starts;
mod images;
pub(crate) mod kept;
mod keys;
pub(crate) mod moments;
pub(crate) mod moves;
pub(crate) mod named;
mod planned;
mod polling;
mod processor;
pub(crate) mod projects;
mod report;
mod report_log;
mod roles;
pub(crate) mod snapshots;
pub(crate) mod spares;
mod start_queue;
mod state;
pub(crate) mod storages;
pub(crate) mod stored;
pub(crate) mod templates;

pub use checks::HostCheck;
use kept::Kept;
pub use state::{Core, NextAction};
use templates::{Task, TemplateLimits, Templates};

/// Time between two checks in [`Host::wait_for`].
const POLL_PAUSE: Duration = Duration::from_millis(100);
/// Time after which the processors are counted again. A host can get more while it runs.
const CPUS_PAUSE: Duration = Duration::from_secs(30);
/// Maximum delay before the progress of a start is reported. Each report costs the node processor time, which
/// slows starts on a busy host.
const PROGRESS_DELAY_MAX: Duration = Duration::from_secs(1);
/// Default number of concurrent starts per processor. One can run while the other waits for the disk.
const STARTS_PER_CPU: u32 = 2;

/// What a [problem](Host::problem) is about if netd cannot be reached.
pub(crate) const NETD_UNREACHABLE: &str = "connection to netd";
/// What a problem is about if the disk of the state folder is full.
const FULL_DISK: &str = "full disk";

/// Everything that the agent's threads share.
#[derive(Debug)]
pub struct Host {
    /// The configuration at the start.
    pub config: Config,
    /// The ledger.
    pub ledger: Ledger,
    /// The content store.
    pub store: Store,
    /// The storage for volumes.
    pub disks: Box<dyn DiskDriver>,
    /// Which of the volumes are on storages.
    pub storages: Arc<Storages>,
    /// The changes of volumes that are backed up.
    pub(crate) histories: Arc<Histories>,
    /// The periods of disks that have a standby.
    pub(crate) periods: Arc<Periods>,
    /// Kept disks, whose VMs have left this host.
    pub kept: Kept,
    /// Templates, from which VMs start warm.
    pub(crate) templates: Templates,
    /// The cgroups, or why there are none; `Ok(None)` with `--no-cgroup`.
    pub cgroups: Result<Option<CgroupTree>, String>,
    /// The VMM's program, or why it cannot be started.
    pub program: Result<Program, String>,
    /// The init of guests, or why none can boot.
    pub init: Result<GuestInit, String>,
    /// Client of netd, for networks and nics.
    pub netd: NetdClient,
    /// Removals of nics share this. An update has it alone, because netd would create a removed nic again.
    pub(crate) nic_change: RwLock<()>,
    /// Waits for the events and the end of VMMs.
    pub watch: Watch,
    /// Boot id of the host.
    pub boot_id: String,
    /// Memory of the host in MiB.
    pub memory_mib: u64,
    /// The processor features that new guests can have here, if the VMM can tell.
    pub cpu: OnceLock<Baseline>,
    /// Those that saved guests can have.
    pub all_cpu: OnceLock<Baseline>,
    /// Holds the lease, and freezes VMs when it ends.
    pub freezer: Arc<Freezer>,
    /// When the processors were last counted, and their number.
    cpus: Mutex<Option<(Instant, u32)>>,
    /// What the report says about shares.
    sharing: Mutex<Sharing>,
    /// What the report says about PCI devices.
    devices: Mutex<crate::passthrough::Inventory>,
    core: Mutex<Core>,
    /// Wakes the reconcile loop.
    pub wake: Condvar,
    report_changed: Condvar,
    /// Notified when the lease has changed.
    pub lease_changed: Condvar,
    /// Notified when a start has asked for a spare VMM or disk.
    pub(crate) spare_wanted: Condvar,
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
        let (ledger, recorded) = Ledger::open(&config.state.join(ledger::FILE)).map_err(|e| sentence(&e))?;
        let taken = recorded.iter().filter_map(|(vm, recorded)| Some((*vm, recorded.spare_disk?)));
        disk::file::restore_spares(&config.state, taken).map_err(|e| sentence(&e))?;
        let freezer = Arc::new(Freezer::new(cgroups.clone().ok().flatten()));
        let histories = Arc::new(Histories::new(&config.state));
        let periods = Periods::load(&config.state).map_err(|e| format!("cannot read the periods: {e}"))?;
        let periods = Arc::new(periods);
        let storages = Arc::new(Storages::new(&config));
        let memory_mib = HostMemory::read(&cgroups)?.total_mib;
        let host = Self {
            ledger,
            program: Program::load(&config.vmm).map_err(|e| sentence(&e)),
            init: GuestInit::load(&config.init).map_err(|e| format!("{}; {}", sentence(&e), guest_init::FIX)),
            store: Store::open(&config.state.join("blobs")).map_err(|e| sentence(&e))?,
            disks: Box::new(TrackedDisks {
                inner: Box::new(StoredDisks { local: disk::open(&config)?, storages: Arc::clone(&storages) }),
                histories: Arc::clone(&histories),
                periods: Arc::clone(&periods),
            }),
            storages,
            histories,
            periods,
            kept: Kept::default(),
            templates: Templates::new(TemplateLimits::of(&config)),
            cgroups,
            netd: NetdClient::new(config.netd.clone()),
            nic_change: RwLock::default(),
            watch: Watch::new().map_err(|e| format!("cannot watch VMMs: {e}"))?,
            boot_id: system::boot_id()?,
            memory_mib,
            core: Mutex::new(Core::new(Arc::clone(&freezer), system::random()?)),
            freezer,
            cpu: OnceLock::new(),
            all_cpu: OnceLock::new(),
            cpus: Mutex::default(),
            sharing: Mutex::new(declared::read(&config).0),
            devices: Mutex::new(crate::passthrough::inventory(&config.devices)),
            wake: Condvar::new(),
            report_changed: Condvar::new(),
            lease_changed: Condvar::new(),
            spare_wanted: Condvar::new(),
            config,
        };
        host.reload(&host.config);
        Ok((host, recorded))
    }

    /// Applies the settings that change without a restart.
    pub fn reload(&self, config: &Config) {
        self.templates.set_limits(TemplateLimits::of(config));
        self.core().spares.limit = config.spare_vmms.into();
        let limit = config.parallel_starts.unwrap_or_else(|| self.cpus().saturating_mul(STARTS_PER_CPU));
        self.core().limit_starts(usize::try_from(limit).unwrap_or(usize::MAX), self);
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
        self.record_with(&mut self.core(), record)
    }

    /// Like [`Self::record`], for a caller that holds the lock.
    ///
    /// # Errors
    /// The ledger cannot be written.
    pub fn record_with(&self, core: &mut Core, record: Record) -> Result<Position, LedgerError> {
        let vm = record.vm();
        let position = self.ledger.append(&record)?;
        // Named volumes may wait for the end of a suspension.
        let held = core.saved(vm).map(|memory| memory.disks.clone()).unwrap_or_default();
        let named: Vec<VmId> = held.iter().map(|(id, _)| *id).filter(|id| core.named.contains(*id)).collect();
        core.named.pending.extend(named);
        let entry = core.vms.entry(vm).or_default();
        let mark = |entry: &Vm| entry.recorded.as_ref().and_then(|recorded| Some(recorded.arrival?.id));
        let before = mark(entry);
        entry.recorded = record.apply(entry.recorded.take());
        let has_other_mark = mark(entry) != before;
        // The record decides whether the report has the VM at all.
        core.note_change(vm);
        if has_other_mark {
            core.revision += 1;
            self.report_changed.notify_all();
        }
        core.dirty.insert(vm);
        self.refresh(core, vm);
        self.wake.notify_one();
        Ok(position)
    }

    /// Checks a VM again at this time.
    pub fn check_at(&self, at: Instant, vm: VmId) {
        self.core().timers.insert((at, vm));
        // The loop may be waiting for a later time.
        self.wake.notify_one();
    }

    /// Rebuilds the report of one VM. If it has changed, this wakes the requests that wait for a new report.
    pub fn refresh(&self, core: &mut Core, vm: VmId) {
        core.note_mark(vm);
        let planned = core.planned.get(&vm).cloned();
        let snapshot = planned.as_ref().and_then(|plan| plan.fork).map(|fork| core.snapshots.state_of(&fork));
        let (instance, unfit) = (core.instance, self.why_unfit(core, vm));
        let Some(entry) = core.vms.get_mut(&vm) else { return };
        entry.unfit = unfit;
        entry.inactive = planned.as_ref().and_then(|plan| plan.inactive);
        if let Some(at) = entry.update_volatile(Instant::now()) {
            core.timers.insert((at, vm));
        }
        let change = entry.update_report(vm, planned.as_deref(), snapshot, &self.store);
        if entry.report().is_some_and(|report| !report.filling.is_empty()) {
            core.with_filling_disk.insert(vm);
        }
        if !matches!(change, Change::None) {
            core.note_change(vm);
        }
        match change {
            Change::None => return,
            Change::Progress if core.progress_due().is_some() => return,
            Change::Progress => core.progress = Some((core.revision, Instant::now() + PROGRESS_DELAY_MAX)),
            Change::Urgent => {
                core.revision += 1;
                tracing::trace!(%vm, instance, revision = core.revision, "report");
            }
        }
        self.report_changed.notify_all();
    }

    /// Forgets a VM that is neither planned nor recorded and has no work left.
    pub fn forget(&self, core: &mut Core, vm: VmId) {
        let unwanted = core.plan.is_some() && !core.planned.contains_key(&vm);
        let done = |v: &Vm| v.recorded.is_none() && !v.vmm.is_running() && v.failing.is_none() && !v.busy;
        if unwanted && core.vms.get(&vm).is_some_and(|it| done(it)) {
            core.vms.remove(&vm);
            core.names.remove(&vm);
            core.note_mark(vm);
            core.note_change(vm);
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

    /// Has the reconcile loop begin a check as soon as possible.
    pub fn check_soon(&self, check: HostCheck) {
        self.core().checks.soon(check);
        self.wake.notify_one();
    }

    /// Updates the report after the list of kept disks or of copies has changed.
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
        self.templates.add_task(Task::LookAhead);
        let mut core = self.core();
        core.revision += 1;
        let all: Vec<VmId> = core.planned.keys().copied().collect();
        core.dirty.extend(all);
        self.report_changed.notify_all();
        self.wake.notify_one();
    }

    /// The number of processors. Finding it takes twenty system calls, and each start has several reports.
    pub(crate) fn cpus(&self) -> u32 {
        let mut counted = ignore_poison(self.cpus.lock());
        if counted.is_none_or(|(at, _)| at.elapsed() > CPUS_PAUSE) {
            *counted = Some((Instant::now(), crate::processors::count()));
        }
        counted.map_or(1, |(_, cpus)| cpus)
    }

    /// The digests of all content that the stored plan names, and of the images below all disks.
    pub fn needed_digests(&self, core: &Core) -> BTreeSet<Digest> {
        let planned = core.content.iter().copied();
        let below_vms = core.vms.values().filter_map(|vm| vm.recorded.as_ref()?.image);
        let kept = self.kept.disks();
        let below_kept = kept.values().filter_map(|(volume, _)| volume.image);
        planned.chain(below_vms).chain(below_kept).map(|blob| blob.digest).collect()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use blixard_agent_api::BlobRef;

    use super::*;
    use crate::config::Settings;

    #[test]
    fn the_image_below_a_kept_volume_is_needed_although_no_plan_names_it() {
        let folder = tempfile::tempdir().unwrap();
        let (host, id) = (host(folder.path()), VmId::from_u128(1));
        let image = BlobRef { digest: Digest::from_bytes([1; 32]), size_bytes: 1 };
        host.kept.add_stray(id, 1, 1);
        host.kept.disks().get_mut(&id).unwrap().0.image = Some(image);
        assert_eq!(host.needed_digests(&host.core()), [image.digest].into());
    }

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
