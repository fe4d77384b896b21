//! The shared state that changes, and the next action for a VM that follows from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::{BlobRef, HostPlan, VmPlan};
use blixard_netd_api::NetworkSpec;
use blixard_vmm_api::VmId;

use super::Host;
use super::checks::Schedule;
use super::copies::Copies;
use super::moves::Moves;
use super::named::Named;
use super::report_log::ReportLog;
use super::snapshots::Snapshots;
use super::spares::Spares;
use super::start_queue::{Stage, StartQueue, TURN_BASE};
use super::storages::Checks;
use crate::failure::Failure;
use crate::freezer::Freezer;
use crate::process::run_delay;
use crate::record::{Recorded, Slot};
use crate::saved;
use crate::steps::{Desired, Observed, Role, Step, Stopping, steps};
use crate::system::monotonic_us;
use crate::vm::{RunningVmm, Vm, VmmState};

/// Templates and spare VMMs take a slot only while more than this many are free.
const FREE_SLOTS_MIN: usize = 16;
/// Time between two checks of a step that waits for another thread.
const WAIT_PAUSE: Duration = Duration::from_millis(50);

/// The shared state that changes.
#[derive(Debug, Default)]
pub struct Core {
    /// The stored plan; `None` before the first one.
    pub plan: Option<Arc<HostPlan>>,
    /// That plan is from an earlier agent, and the node has sent none since.
    pub has_unconfirmed_plan: bool,
    /// The node has sent a plan, but an older one than the ledger knows of.
    pub(super) awaits_lost_plan: bool,
    /// The VMs of the stored plan.
    pub planned: BTreeMap<VmId, Arc<VmPlan>>,
    /// The planned VMs that sleep when they are idle.
    pub with_idle_time: BTreeSet<VmId>,
    /// The VMs that have reported a disk that is getting full. Polling drops entries that no longer apply.
    pub(super) with_filling_disk: BTreeSet<VmId>,
    /// VMs that users removed, according to the newest plan.
    pub removed: BTreeSet<VmId>,
    /// The VMs that take part in a move.
    pub(super) roles: BTreeMap<VmId, Role>,
    /// Names of VMs that are here and no longer planned.
    pub names: BTreeMap<VmId, String>,
    /// Volumes without a record that the next plan takes over, with their sizes in bytes.
    pub strays: BTreeMap<VmId, u64>,
    /// VMs that are planned, recorded or observed. They are boxed, because half of the map's slots are empty.
    pub vms: BTreeMap<VmId, Box<Vm>>,
    /// VMs that the reconcile loop must check.
    pub dirty: BTreeSet<VmId>,
    /// When to check a VM again.
    pub timers: BTreeSet<(Instant, VmId)>,
    /// See [`Host::freezer`].
    pub(super) freezer: Arc<Freezer>,
    start_queue: StartQueue,
    /// Snapshots, from which forks continue.
    pub snapshots: Snapshots,
    /// The slot of the guest of a template, while it runs.
    pub template_slot: Option<Slot>,
    /// VMMs that wait for a VM.
    pub(crate) spares: Spares,
    /// Named volumes, which belong to no VM.
    pub named: Named,
    /// Moves from and to this host.
    pub(crate) moves: Moves,
    /// Copies of the disks of other hosts.
    pub(crate) copies: Copies,
    /// Whether this host can use the storages.
    pub(crate) storages: Checks,
    /// Networks that exist as specified.
    pub networks: BTreeMap<String, NetworkSpec>,
    /// Networks that netd has not created: when the last attempt began, and why it failed.
    pub network_failures: BTreeMap<String, (Instant, Failure)>,
    /// VMs whose published ports or outbound rules have changed. If they run, netd must get the new ones.
    pub republished: BTreeSet<VmId>,
    /// Largest packet in bytes on the way to the outside, if netd knows it.
    pub path_mtu: Option<u32>,
    /// When to check next what belongs to no single VM.
    pub checks: Schedule,
    /// Set when the host shuts down: the time by which all VMs have to end.
    pub closes_at: Option<Instant>,
    /// Problems of the host as a whole, by subject.
    pub problems: BTreeMap<&'static str, String>,
    pub(super) keys: super::keys::Keys,
    pub(super) instance: u64,
    pub(super) revision: u64,
    pub(super) report_log: ReportLog,
    /// All content that the stored plan names.
    pub(super) content: BTreeSet<BlobRef>,
    /// How many planned VMs name each content.
    pub(super) content_users: BTreeMap<BlobRef, usize>,
    /// The VMs that had the mark of a move when they last changed.
    pub(super) marked: BTreeSet<VmId>,
    /// A VM has started since the spare disks were last refilled.
    pub(crate) wants_spare_disks: bool,
    /// Unreported progress of a start: the revision at which it occurred, and the deadline for reporting it.
    pub(super) progress: Option<(u64, Instant)>,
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
    /// The state before anything is observed. `instance` is the random number of this run of the agent.
    pub(super) fn new(freezer: Arc<Freezer>, instance: u64) -> Self {
        Self { freezer, instance, revision: 1, ..Self::default() }
    }

    /// Marks the report as changed, and all VMs to be checked.
    pub fn all_changed(&mut self) {
        self.revision += 1;
        self.check_all_vms();
    }

    /// Marks all VMs to be checked.
    pub fn check_all_vms(&mut self) {
        self.dirty.extend(self.vms.keys());
    }

    /// Marks the report as changed.
    pub fn count_change(&mut self) {
        self.revision += 1;
    }

    /// Lets the next report list this VM, or say that it is gone.
    pub(super) fn note_change(&mut self, vm: VmId) {
        self.report_log.note(vm, self.revision, self.vms.len());
    }

    /// When the progress of a start has to be reported; `None` if the newest revision contains all of it.
    pub(super) fn progress_due(&self) -> Option<Instant> {
        self.progress.filter(|(revision, _)| *revision == self.revision).map(|(_, due)| due)
    }

    /// The slots below `count` that are not in use, in ascending order.
    pub fn free_slots(&self, count: Slot) -> impl Iterator<Item = Slot> + use<> {
        let of_vms = self.vms.values().filter_map(|vm| Some(vm.recorded.as_ref()?.slot));
        let mut is_taken = vec![false; count as usize];
        for slot in of_vms.chain(self.template_slot).chain(self.spares.slots()) {
            is_taken.get_mut(slot as usize).into_iter().for_each(|it| *it = true);
        }
        (0..count).zip(is_taken).filter(|(_, is_taken)| !is_taken).map(|(slot, _)| slot)
    }

    /// A slot for a template's guest or a spare VMM; `None` during a shutdown or if few slots are free.
    pub fn surplus_slot(&self, count: Slot) -> Option<Slot> {
        self.free_slots(count).nth(FREE_SLOTS_MIN).filter(|_| self.closes_at.is_none())
    }

    /// The memory of a VM that is charged to the cgroup of spare VMMs instead of its own.
    pub fn spare_bytes(&self, vm: VmId) -> u64 {
        let running = self.vms.get(&vm).filter(|entry| entry.vmm.is_running());
        running.and_then(|entry| entry.start.spare.as_ref()).map_or(0, |spare| spare.bytes)
    }

    /// The number of VMs that are starting, without those in the queue.
    pub fn starting(&self) -> usize {
        self.start_queue.starting()
    }

    /// The desired and the observed state of a VM.
    pub fn view(&mut self, vm: VmId, host: &Host) -> (Option<Desired>, Observed) {
        let plan = self.planned.get(&vm).filter(|_| !self.is_displaced(vm));
        let open = self.closes_at.is_none();
        let is_diskless = self.plan.as_ref().is_some_and(|plan| plan.storage.diskless.contains(&vm));
        let role = self.role(vm);
        let desired = plan.map(|plan| Desired::of(plan)).map(|d| Desired {
            run: d.run && open,
            role,
            stopping: if open { d.stopping } else { Stopping::WithHost },
            volume_bytes: if is_diskless { 0 } else { d.volume_bytes },
            ..d
        });
        let network = plan.is_none_or(|p| p.nics().all(|n| self.networks.contains_key(&n.spec.network)));
        let Some(entry) = self.vms.get(&vm) else {
            return (desired, Observed::default());
        };
        let rebooted =
            entry.recorded.as_ref().is_some_and(|recorded| recorded.launched_before(&host.boot_id));
        // Only needed before the first start, and it costs a search.
        let unbegun = entry.recorded.as_ref().is_none_or(|recorded| recorded.begun.is_none());
        let kept = plan
            .filter(|_| unbegun && entry.observed.volume_bytes.is_none())
            .is_some_and(|plan| host.kept.has_volume_of(vm, plan.epoch, &plan.project));
        // A launch that was interrupted may have changed the named volumes, which then no longer fit the
        // memory of the snapshot. So it is not repeated.
        let launches_once = plan.is_some_and(|plan| plan.fork.is_some() && !plan.mounts.is_empty());
        let (vmm, now) = (entry.vmm.running(), Instant::now());
        let observed = Observed {
            vmm: entry.vmm.is_running(),
            stop: entry.stop_progress(now),
            // A VMM that has ended did run, even if the ledger could not store its process.
            launch_over: rebooted || launches_once || matches!(entry.vmm, VmmState::Exited(_)),
            tap: !entry.taps.is_empty() && !entry.sleep.has_lost_tap,
            content: plan.is_some_and(|p| host.store.has_content_of(p)),
            network,
            snapshot: plan
                .and_then(|p| p.fork)
                .map(|fork| self.snapshots.state_of(&fork))
                .unwrap_or_default(),
            kept,
            removed: plan.is_none() && self.removed.contains(&vm),
            departed: role == Role::Departed,
            exited: matches!(entry.vmm, VmmState::Exited(_)),
            guest: vmm.map(RunningVmm::guest).unwrap_or_default(),
            ready: entry.vmm.status().is_some_and(|status| status.guest_ready),
            sends: vmm.and_then(RunningVmm::sends),
            failing: entry.failing.is_some(),
            reclaimed: self.saved(vm).is_some_and(|memory| memory.claims != self.claims(&memory.disks)),
            same_machine: entry.recorded.as_ref().zip(plan).is_some_and(|(recorded, plan)| {
                let memory = recorded.saved.as_ref().filter(|_| plan.start > recorded.begun_start());
                memory.is_some_and(|memory| memory.machine == saved::machine_of(plan))
            }),
            not_suspended: entry.start.not_suspended.as_ref().is_some_and(|(_, retry_at)| now < *retry_at),
            not_received: entry.receiving.failure.is_some(),
            idle: entry.sleep.is_idle,
            // If it cannot wake, it boots before a client has to wait for that.
            wanted: entry.sleep.is_wanted || (entry.is_asleep() && host.why_unfit(self, vm).is_some()),
            listening: entry.sleep.is_listening && !entry.sleep.has_lost_tap,
            ..entry.observed.clone()
        };
        (desired, observed)
    }

    /// What to do next for a VM.
    pub fn next_action(&mut self, vm: VmId, host: &Host) -> NextAction {
        let (action, now) = (self.due_action(vm, host), Instant::now());
        let stage =
            stage(&action, self.planned.get(&vm).map(Arc::as_ref), self.vms.get(&vm).map(Box::as_ref));
        if let Some(vmm) = self.vms.get(&vm).and_then(|entry| entry.vmm.running())
            && let Some(ends_at) = self.start_queue.extend(vm, now, || run_delay(vmm.process.pid))
        {
            self.timers.insert((ends_at, vm));
            host.wake.notify_one();
        }
        let starting = self.starting();
        let begun = self.start_queue.update(vm, stage, now);
        if self.starting() < starting {
            host.spare_wanted.notify_one();
        }
        self.begin_turns(begun, now, host);
        let is_queued = self.start_queue.is_waiting(vm);
        if let Some(entry) = self.vms.get_mut(&vm) {
            entry.note_queued(is_queued, monotonic_us());
        }
        if is_queued { NextAction::Nothing } else { action }
    }

    /// Sets how many VMs may start at once; 0 means no limit.
    pub(super) fn limit_starts(&mut self, limit: usize, host: &Host) {
        let now = Instant::now();
        let begun = self.start_queue.set_limit(limit, now);
        self.begin_turns(begun, now, host);
    }

    /// Schedules a check of each VM now and when its turn expires. This uses timers, because the caller may
    /// be the reconcile loop, which does not look at `dirty` again before it sleeps.
    fn begin_turns(&mut self, vms: Vec<VmId>, now: Instant, host: &Host) {
        for vm in vms {
            self.timers.extend([(now, vm), (now + TURN_BASE, vm)]);
            host.wake.notify_one();
        }
    }

    /// The next action for a VM, regardless of other starts.
    fn due_action(&mut self, vm: VmId, host: &Host) -> NextAction {
        // Before the first plan arrives we cannot know which VMs to remove.
        if self.plan.is_none() || self.is_ahead_of_plan(vm) {
            return NextAction::Nothing;
        }
        if self.waits_for_volume(vm) || (self.waits_for_copy(vm) && self.recorded(vm).is_none()) {
            return NextAction::Nothing;
        }
        let (desired, observed) = self.view(vm, host);
        let lacked_key = self.lacked_key(vm, host);
        let Some(entry) = self.vms.get_mut(&vm) else { return NextAction::Nothing };
        let steps = steps(desired, entry.recorded.as_ref(), &observed);
        let wants_start = desired.is_some_and(|w| {
            let recorded = entry.recorded.as_ref().filter(|k| !continues(k) && w.role == Role::Resident);
            w.run && !observed.vmm && recorded.is_some_and(|k| k.begun_start() == w.start && k.end.is_none())
        });
        entry.note_waiting(wants_start && !observed.content);
        if entry.failing.as_ref().is_some_and(|failing| failing.retry_at > Instant::now()) {
            return NextAction::Nothing;
        }
        // Without a lease, a VM that may run elsewhere begins no start. A renewal checks all VMs again.
        let leased = self.planned.get(&vm).is_none_or(|plan| self.freezer.allows(plan));
        let first = steps.into_iter().next();
        let begun = entry.recorded.as_ref().map(|recorded| recorded.begun_start());
        let goes_on = desired.is_some_and(|desired| desired.run && Some(desired.start) == begun);
        entry.start.volume_wait = match (&first, self.planned.get(&vm)) {
            // A VM that only wakes to shut down does not wait. Its attempts fail, which ends its start.
            (Some(Step::Wake), _) if lacked_key.is_some() && goes_on => lacked_key
                .map(|name| format!("it waits for the node to send the key {name} of its memory").into()),
            (Some(step), Some(plan)) if step.launches() => {
                if leased && self.named.want_images(plan) {
                    // The reconcile loop may be the caller, and has looked at the volumes already.
                    self.timers.insert((Instant::now(), vm));
                    host.wake.notify_one();
                }
                self.named.wait_of(plan)
            }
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
            Some(step) if step.needs_lease() && !leased => {
                // This is not a failure: the start continues with the next lease.
                entry.failing = None;
                NextAction::Nothing
            }
            Some(step) if step.needs_guest() => self.when_guest_is_free(vm, step, host),
            Some(step) => NextAction::Step(step),
            None if wants_start && observed.content && !observed.network => NextAction::NoNetwork,
            None => {
                entry.failing = None;
                NextAction::Nothing
            }
        }
    }

    fn when_guest_is_free(&mut self, vm: VmId, step: Step, host: &Host) -> NextAction {
        if !self.snapshots.busy.contains(&vm) && (step != Step::Suspend || self.may_save()) {
            return NextAction::Step(step);
        }
        let now = Instant::now();
        // Each timer would cause another one, so a VM has only one.
        if let Some(entry) =
            self.vms.get_mut(&vm).filter(|entry| entry.waits_until.is_none_or(|at| at <= now))
        {
            entry.waits_until = Some(now + WAIT_PAUSE);
            self.timers.insert((now + WAIT_PAUSE, vm));
            host.wake.notify_one();
        }
        NextAction::Nothing
    }

    /// Whether this host has a VM that is recorded or runs, a named volume, or a copy.
    pub fn has_vms(&self) -> bool {
        self.named.has_any()
            || !self.copies.found.is_empty()
            || self.vms.values().any(|vm| vm.recorded.is_some() || vm.vmm.is_running())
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

    /// See [`HostPlan::keeps_all`].
    pub fn keeps_all(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.keeps_all)
    }
}

/// Whether the guest of the newest start exists already, on this host or on another one.
fn continues(recorded: &Recorded) -> bool {
    recorded.saved.is_some() || recorded.arrival.is_some()
}

/// The stage of a VM's start. The first start of a fork needs no turn, because its guest is ready already.
fn stage<'a>(action: &NextAction, plan: Option<&'a VmPlan>, vm: Option<&Vm>) -> Stage<'a> {
    let (Some(plan), Some(vm)) = (plan, vm) else { return Stage::Other };
    if vm.recorded.as_ref().is_some_and(continues) {
        return Stage::Other;
    }
    if let Some(vmm) = vm.vmm.running() {
        let is_ready = vmm.status.as_ref().is_some_and(|status| status.guest_ready);
        return if is_ready || vmm.frozen == Some(true) { Stage::Other } else { Stage::Booting };
    }
    let is_fork = plan.fork.is_some() && vm.recorded.as_ref().is_some_and(|recorded| !recorded.ran);
    match action {
        NextAction::Step(Step::OpenNic | Step::Launch) if !is_fork => {
            Stage::ReadyToLaunch { project: &plan.project }
        }
        // A fork with volumes yields `RecordExit` during its launch (`launches_once`), but keeps its turn.
        NextAction::Step(Step::RecordExit) if vm.busy && matches!(vm.vmm, VmmState::Absent) => Stage::Booting,
        _ => Stage::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_keeps_its_turn_during_a_launch_that_must_not_be_repeated() {
        let plan: VmPlan = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
        let (action, mut vm) = (NextAction::Step(Step::RecordExit), Vm::default());
        assert_eq!(stage(&action, Some(&plan), Some(&vm)), Stage::Other);
        vm.busy = true;
        assert_eq!(stage(&action, Some(&plan), Some(&vm)), Stage::Booting);
    }
}
