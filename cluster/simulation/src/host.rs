//! A simulated host and its agent. VMs are entries in a table that start, stop and freeze after some time.
//!
//! The agent follows the rules of the real one (`agent/src/lease.rs`). Its plan is durable, and so is the
//! fact that it has leases. When a lease ends, it freezes the VMs that may run elsewhere, and starts none.
//! With a new lease it thaws those that are still planned. While the agent is away, the guard freezes VMs
//! instead. A VM gets a volume at its first start in a placement. The volume is deleted only if the plan
//! lists the VM as removed.

mod link;
pub mod moves;
mod requests;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::report::Capacity;
use blixard_agent_api::{
    Epoch, HeldLease, HostPlan, MountPlan, Phase, ProblemKind, Run, Start, VmPlan, VmReport,
};
use blixard_node::host::Agent;
use blixard_node::state::NodeId;
use blixard_node::watch;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::health::{Health, HealthState};
use blixard_vmm_api::{ExitReason, MoveId, VmId, VolumeId};
use tokio::time::Instant;

use crate::census::Census;
use crate::clock::HostClock;
use crate::dice::Dice;
use crate::trace::Trace;
use link::Link;
use moves::Moves;
use volumes::Volumes;

/// Time between two checks of the agent.
const LOOK: Duration = Duration::from_millis(20);
/// Longest time that freezing takes. The cluster allows 250 ms, including the time between two checks.
const FREEZE_MS_MAX: u64 = 100;

/// The capacity of a host.
pub const CAPACITY: Capacity =
    Capacity { cpus: 8, memory_mib: 4096, disk_bytes: 64 << 30, disk_free_bytes: 32 << 30 };

/// The operation in progress on a VM, and when it will be done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Work {
    None,
    Starting(Instant),
    Stopping(Instant),
    /// The VM leaves this host.
    Removing(Instant),
    Freezing(Instant),
    /// The snapshot that the VM will continue from is written to disk.
    Suspending(Instant),
}

#[derive(Debug, Clone)]
struct Vm {
    report: VmReport,
    freezes: bool,
    /// Whether it has a process.
    process: bool,
    frozen: bool,
    /// Whether its health checks fail in this start.
    ill: bool,
    /// The placement for which its volume was created.
    volume: Option<Epoch>,
    /// The named volumes that its process has open.
    mounts: Vec<MountPlan>,
    work: Work,
    /// The move for which its VMM is paused, and since when.
    sealed: Option<(MoveId, Instant)>,
}

impl Vm {
    /// A VM without a process or a disk.
    fn new(report: VmReport) -> Self {
        let (freezes, process, frozen, ill) = Default::default();
        Self {
            report,
            freezes,
            process,
            frozen,
            ill,
            volume: None,
            mounts: Vec::new(),
            work: Work::None,
            sealed: None,
        }
    }

    /// Whether its guest executes.
    fn runs(&self) -> bool {
        self.process && !self.frozen && self.sealed.is_none()
    }

    /// Reports that its start has ended with its host.
    fn interrupt(&mut self) {
        self.report.phase = Phase::Failed;
        self.report.exit = Some(ExitReason::Killed);
        self.report.guest_ready = false;
        self.report.interrupted = true;
    }
}

#[derive(Debug)]
struct Table {
    dice: Dice,
    instance: u64,
    revision: u64,
    /// Durable.
    plan: HostPlan,
    /// Durable: whether the host has leases.
    marked: bool,
    /// The end of the lease, in milliseconds of CLOCK_BOOTTIME. Kept until the next boot.
    lease: Option<u64>,
    /// The lease as the node last wrote it to its file.
    held: Option<HeldLease>,
    vms: BTreeMap<VmId, Vm>,
    /// VMs that left this host, while their volumes are kept here.
    kept: Vec<VmId>,
    /// Durable.
    volumes: Volumes,
    /// Durable: how many writes the disk of each VM and each named volume has.
    written: BTreeMap<VmId, u64>,
    moves: Moves,
    agent_runs: bool,
    /// Why the agent takes no plan, if it takes none.
    refuses: Option<ProblemKind>,
    powered: bool,
    /// In how many of 100,000 checks a VM ends by itself, and in how many it becomes unhealthy.
    ends_by_itself: u64,
    becomes_ill: u64,
}

/// A host.
#[derive(Debug)]
pub struct Host {
    /// The first node on it.
    pub node: NodeId,
    /// Its clocks.
    pub clock: Arc<HostClock>,
    table: Mutex<Table>,
    changed: watch::Sender<u64>,
    census: Census,
    trace: Trace,
}

impl Host {
    /// A host whose agent has no plan yet.
    pub fn new(
        node: NodeId,
        clock: Arc<HostClock>,
        mut dice: Dice,
        census: Census,
        trace: Trace,
    ) -> Arc<Self> {
        let table = Table {
            instance: dice.next() >> 1,
            dice,
            revision: 1,
            plan: HostPlan::default(),
            marked: false,
            lease: None,
            held: None,
            vms: BTreeMap::new(),
            kept: Vec::new(),
            volumes: Volumes::default(),
            written: BTreeMap::new(),
            moves: Moves::default(),
            agent_runs: true,
            refuses: None,
            powered: true,
            ends_by_itself: 2,
            becomes_ill: 10,
        };
        let host =
            Self { node, clock, table: Mutex::new(table), changed: watch::Sender::new(1), census, trace };
        let host = Arc::new(host);
        tokio::spawn(Arc::clone(&host).run());
        host
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        ignore_poison(self.table.lock())
    }

    /// Connects one run of the node to the agent of this host.
    pub fn link(self: &Arc<Self>, alive: Arc<AtomicBool>) -> Arc<dyn Agent> {
        Arc::new(Link { host: Arc::clone(self), alive })
    }

    /// Ends the agent. Its VMs keep running.
    pub fn end_agent(&self) {
        self.table().agent_runs = false;
        self.changed.send_modify(|revision| *revision += 1);
    }

    /// Starts the agent again, if the host has power and the agent does not run already.
    pub fn restart_agent(&self) {
        let table = self.table();
        let due = table.powered && !table.agent_runs;
        drop(table);
        if due {
            self.trace.note(format_args!("the agent of {} is back", self.node));
            self.begin_agent();
        }
    }

    /// Starts the agent with its stored state.
    fn begin_agent(&self) {
        let mut table = self.table();
        table.instance = table.dice.next() >> 1;
        table.revision = 1;
        table.agent_runs = true;
        table.lease = table.extended();
        drop(table);
        self.changed.send_modify(|revision| *revision += 1);
    }

    /// Lets the agent refuse all new plans for this reason, or accept them again. With [`ProblemKind::Host`]
    /// it cannot store them, for example because its disk is full.
    pub fn refuse_plans(&self, why: Option<ProblemKind>) {
        self.table().refuses = why;
    }

    /// Stores what the node writes about its lease.
    pub fn hold(&self, held: HeldLease) {
        self.table().held = Some(held);
    }

    /// Cuts the power: nothing runs any more.
    pub fn lose_power(&self) {
        let mut table = self.table();
        table.powered = false;
        table.agent_runs = false;
        table.held = None;
        table.moves.end_receivers();
        // Starts that have begun are durable, so no start runs twice.
        for (id, vm) in &mut table.vms {
            if vm.process || matches!(vm.work, Work::Starting(_)) {
                vm.interrupt();
            }
            (vm.process, vm.frozen, vm.work, vm.sealed) = (false, false, Work::None, None);
            self.close(*id, vm);
            self.census.ended(*id, self.node);
        }
        drop(table);
        self.changed.send_modify(|revision| *revision += 1);
    }

    /// Boots the host. If it had leases, it has no valid one until its node renews it.
    pub fn boot(&self) {
        self.clock.boot();
        let mut table = self.table();
        table.powered = true;
        table.lease = table.marked.then_some(0);
        drop(table);
        self.begin_agent();
    }

    /// From now on no VM ends by itself, all become healthy, and no move meets an obstacle.
    pub fn calm(&self) {
        let mut table = self.table();
        (table.ends_by_itself, table.becomes_ill) = (0, 0);
    }

    /// The VMs that run here now and are not frozen, with their epochs.
    pub fn running(&self) -> Vec<(VmId, u64)> {
        let table = self.table();
        let runs = table.vms.iter().filter(|(_, vm)| vm.runs());
        runs.map(|(id, vm)| (*id, vm.report.epoch.0)).collect()
    }

    /// Whether this VM is frozen here.
    pub fn is_frozen(&self, id: VmId) -> bool {
        self.table().vms.get(&id).is_some_and(|vm| vm.frozen)
    }

    /// VMs whose volumes are here.
    pub fn volumes(&self) -> BTreeSet<VmId> {
        let table = self.table();
        let of_vms = table.vms.iter().filter(|(_, vm)| vm.volume.is_some()).map(|(id, _)| *id);
        of_vms.chain(table.kept.iter().copied()).collect()
    }

    /// Whether a named volume is here and complete.
    pub fn has_volume(&self, id: VmId) -> bool {
        self.table().volumes.is_complete(VolumeId::from_untyped(id))
    }

    /// The plan by which the agent works.
    pub fn plan(&self) -> HostPlan {
        self.table().plan.clone()
    }

    /// All VMs that are known here.
    pub fn known(&self) -> Vec<VmId> {
        self.table().vms.keys().copied().collect()
    }

    async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LOOK).await;
            let mut table = self.table();
            if !table.agent_runs {
                if table.powered {
                    self.write(&mut table);
                    self.guard(&mut table);
                }
                continue;
            }
            if self.look(&mut table) {
                table.revision += 1;
                drop(table);
                self.changed.send_modify(|revision| *revision += 1);
            }
        }
    }

    /// The guard's work while the agent is dead: when the lease ends, it freezes the VMs that may run
    /// elsewhere.
    fn guard(&self, table: &mut Table) {
        let boottime_ms = self.clock.boottime_ms();
        if table.extended().is_none_or(|until_ms| until_ms > boottime_ms) {
            return;
        }
        let now = Instant::now();
        let Table { vms, dice, .. } = table;
        for (id, vm) in vms.iter_mut().filter(|(_, vm)| vm.process && !vm.frozen && vm.freezes) {
            match vm.work {
                Work::Freezing(_) => self.done(*id, vm, true, now),
                _ => vm.work = Work::Freezing(now + dice.millis(0..=FREEZE_MS_MAX)),
            }
        }
    }

    /// Checks each VM once. Returns whether a report has changed.
    fn look(&self, table: &mut Table) -> bool {
        let boottime_ms = self.clock.boottime_ms();
        let over = table.lease.is_some_and(|until_ms| until_ms <= boottime_ms);
        let mut news = self.follow_moves(table);
        self.write(table);
        let Table { vms, dice, plan: all, volumes, kept, written, ends_by_itself, becomes_ill, .. } = table;
        let own = moves::without_incoming(all);
        let all = own.as_ref().unwrap_or(all);
        let planned: BTreeMap<VmId, &VmPlan> = all.vms.iter().map(|plan| (plan.vm, plan)).collect();
        for plan in &all.vms {
            let freezes = plan.on_lease_end == OnLeaseEnd::Freeze;
            vms.entry(plan.vm)
                .or_insert_with(|| Vm { freezes, ..Vm::new(VmReport::pending(plan.vm, plan.epoch)) });
        }
        let now = Instant::now();
        let mut gone = Vec::new();
        for (id, vm) in vms.iter_mut() {
            let before = vm.report.clone();
            let plan = planned.get(id).copied();
            self.done(*id, vm, over, now);
            // A start waits for its volumes.
            let waits = plan.is_some_and(|plan| {
                let is_due = plan.run == Run::Running && vm.report.start != plan.start;
                is_due && !plan.mounts.iter().all(|mount| volumes.is_complete(mount.volume))
            });
            if plan.is_none() && all.moves.departed_of(*id).is_some() {
                // The agent reports it until it has deleted its disk.
                if vm.process {
                    self.end(*id, vm, None);
                }
            } else if vm.work == Work::None && (vm.process || !waits) {
                let disk = vm.volume;
                self.act(*id, vm, plan, over, dice, now);
                if vm.volume != disk {
                    self.blank(*id, written);
                }
            }
            if vm.runs() {
                let chance = dice.next() % 100_000;
                if chance < *ends_by_itself {
                    let reboots = chance % 2 == 1;
                    self.end(*id, vm, (!reboots).then_some(WorkloadExit::Code(1)));
                    if reboots {
                        (vm.report.exit, vm.report.guest_ready) = (Some(ExitReason::Reset), true);
                    }
                }
            }
            if vm.runs() && plan.is_some_and(|plan| plan.health.is_some()) {
                self.check_health(*id, vm, dice, *becomes_ill);
            }
            if matches!(vm.work, Work::Removing(at) if at <= now) {
                gone.push(*id);
            }
            news |= vm.report != before;
        }
        for id in gone {
            let mut vm = vms.remove(&id);
            vm.iter_mut().for_each(|vm| self.close(id, vm));
            self.census.ended(id, self.node);
            if all.removed.contains(&id) {
                self.census.deleted(id, self.node, all.generation.0);
            } else if vm.is_some_and(|vm| vm.volume.is_some()) {
                kept.push(id);
            }
            news = true;
        }
        for id in kept.extract_if(.., |id| all.removed.contains(id)) {
            self.census.deleted(id, self.node, all.generation.0);
        }
        let uses =
            |volume: VolumeId| vms.values().any(|vm| vm.mounts.iter().any(|mount| mount.volume == volume));
        let disk = |id: VmId| kept.contains(&id) || vms.get(&id).is_some_and(|vm| vm.volume.is_some());
        let changes = volumes.look(all, dice, uses, disk);
        changes.wrong.into_iter().for_each(|wrong| self.trace.wrong(format_args!("{}: {wrong}", self.node)));
        changes.created.into_iter().for_each(|volume| self.blank(volume, written));
        changes.deleted.into_iter().for_each(|volume| self.census.deleted_named(volume, self.node));
        news || changes.is_news
    }

    /// Simulates a VM's health check.
    fn check_health(&self, id: VmId, vm: &mut Vm, dice: &mut Dice, becomes_ill: u64) {
        let chance = dice.next() % 100_000;
        let state = vm.report.health.as_ref().map(|health| health.state);
        let ill = vm.ill && becomes_ill > 0;
        let next = match state {
            None => HealthState::Starting,
            Some(HealthState::Starting) if chance < 5_000 && ill => HealthState::Unhealthy,
            Some(HealthState::Starting) if chance < 10_000 && !ill => HealthState::Healthy,
            Some(HealthState::Healthy) if chance < becomes_ill => HealthState::Unhealthy,
            Some(HealthState::Unhealthy) if chance < 1_000 && !ill => HealthState::Healthy,
            Some(same) => same,
        };
        if Some(next) != state {
            self.trace.note(format_args!("{}: {id} is {next}", self.node));
        }
        vm.report.health = Some(Health { state: next, output: String::new() });
    }

    /// Completes the operation in progress, if its time has come.
    fn done(&self, id: VmId, vm: &mut Vm, over: bool, now: Instant) {
        match vm.work {
            // The start began in time, but the lease is over now. It begins again with a new lease.
            Work::Starting(at) if at <= now && over && vm.freezes => {
                vm.work = Work::None;
                vm.report.start = Start(0);
                vm.report.phase = Phase::Pending;
                self.close(id, vm);
            }
            Work::Starting(at) if at <= now => {
                vm.work = Work::None;
                vm.process = true;
                vm.frozen = false;
                vm.report.phase = Phase::Running;
                vm.report.guest_ready = true;
                self.census.begins(id, vm.report.start.0, self.node);
                self.census.runs(id, vm.report.epoch.0, self.node);
            }
            Work::Stopping(at) if at <= now => {
                vm.work = Work::None;
                self.end(id, vm, None);
            }
            Work::Freezing(at) if at <= now => {
                vm.work = Work::None;
                vm.frozen = true;
                self.trace.note(format_args!("{} freezes {id}", self.node));
                self.census.ended(id, self.node);
            }
            Work::Suspending(at) if at <= now => {
                vm.work = Work::None;
                vm.report.phase = Phase::Suspended;
            }
            _ => {}
        }
    }

    fn end(&self, id: VmId, vm: &mut Vm, workload: Option<WorkloadExit>) {
        let now_ms = blixard_node::clock::Clock::new(Arc::clone(&self.clock) as _).now_ms();
        vm.process = false;
        (vm.frozen, vm.sealed) = (false, None);
        vm.report.phase = if workload.is_some() { Phase::Failed } else { Phase::Stopped };
        vm.report.guest_ready = false;
        vm.report.exit = Some(ExitReason::PowerOff);
        vm.report.ended_at_ms = Some(now_ms);
        vm.report.workload = workload;
        self.close(id, vm);
        self.census.ended(id, self.node);
    }

    /// Closes the named volumes of a VM whose process has ended.
    fn close(&self, id: VmId, vm: &mut Vm) {
        if !std::mem::take(&mut vm.mounts).is_empty() {
            self.census.closes(id);
        }
    }

    /// Begins the next operation on a VM.
    fn act(&self, id: VmId, vm: &mut Vm, plan: Option<&VmPlan>, over: bool, dice: &mut Dice, now: Instant) {
        let Some(plan) = plan else {
            // The VM is killed at once, frozen or not.
            vm.work = Work::Removing(now + dice.millis(5..=150));
            return;
        };
        vm.freezes = plan.on_lease_end == OnLeaseEnd::Freeze;
        let allowed = !(over && vm.freezes);
        if vm.process && !vm.frozen && !allowed {
            vm.work = Work::Freezing(now + dice.millis(0..=FREEZE_MS_MAX));
            return;
        }
        let current = vm.report.start == plan.start;
        if vm.process && !current {
            vm.work = Work::Stopping(now + dice.millis(5..=100));
            return;
        }
        if vm.frozen && allowed && current {
            vm.frozen = false;
            self.trace.note(format_args!("{} thaws {id}", self.node));
            if vm.runs() {
                self.census.runs(id, vm.report.epoch.0, self.node);
            }
        }
        match plan.run {
            Run::Running if !current && allowed => {
                self.need_volume(vm, plan);
                vm.report = VmReport {
                    start: plan.start,
                    phase: Phase::Starting,
                    started_at_ms: Some(1),
                    // Some of the clients' VMs have VMMs without live migration.
                    can_migrate: plan.vm.to_u128() % 8 != 3,
                    ..VmReport::pending(plan.vm, plan.epoch)
                };
                vm.ill = plan.health.is_some() && dice.chance(200);
                vm.mounts.clone_from(&plan.mounts);
                self.census.opens(id, &vm.mounts);
                vm.work = Work::Starting(now + dice.millis(20..=400));
            }
            Run::Stopped { .. } if vm.process => {
                vm.report.phase = Phase::Stopping;
                vm.work = Work::Stopping(now + dice.millis(5..=300));
            }
            Run::Stopped { .. } if plan.fork.is_some() && plan.start == Start(0) => {
                if matches!(vm.report.phase, Phase::Suspended | Phase::Failed) {
                    return;
                }
                // The parent VM may have ended meanwhile.
                if dice.chance(100) {
                    vm.report.phase = Phase::Failed;
                } else {
                    self.need_volume(vm, plan);
                    vm.report.phase = Phase::Preparing;
                    vm.work = Work::Suspending(now + dice.millis(20..=400));
                }
            }
            Run::Stopped { .. } => {
                vm.report.phase = Phase::Stopped;
                vm.report.epoch = plan.epoch;
            }
            Run::Running => {}
        }
    }

    /// Gives the VM a volume for this placement. If the plan says that it has one already, it must exist.
    fn need_volume(&self, vm: &mut Vm, plan: &VmPlan) {
        if plan.has_volume && vm.volume != Some(plan.epoch) {
            let (id, epoch) = (plan.vm, plan.epoch.0);
            let there = vm.volume;
            self.trace
                .wrong(format_args!("{} has no volume of {id} for epoch {epoch}, but {there:?}", self.node));
        }
        vm.volume = Some(plan.epoch);
    }
}

impl Table {
    /// The lease, extended by what the node wrote about it if the agent has the plan to which that refers.
    fn extended(&self) -> Option<u64> {
        let held = self.held.as_ref().filter(|held| held.generation <= self.plan.generation);
        self.lease.map(|until_ms| until_ms.max(held.map_or(0, |held| held.until_ms)))
    }
}
