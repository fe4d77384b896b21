//! Applies commands that move and restart VMs. A VM never runs on two nodes: it is placed again only after
//! its node has confirmed that it no longer runs, or is down and its lease has ended.

use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::placement::{OnNodeLoss, RestartWhen};
use blixard_api::vm::{Desired, Phase};

use crate::project::outbound::rules_plan_bytes;
use crate::vm::disk::Cause;
use crate::vm::plan_size::vm_plan_bytes;
use crate::{
    Answer, Departure, Leaving, NODE_VMS_MAX, NodeId, Observed, Outcome, Refusal, State, VmChange, VmRecord,
    scheduler, scheduling,
};

/// Maximum number of nodes that a VM avoids. Beyond that, the oldest may be tried again.
const AVOID_MAX: usize = 64;

impl State {
    pub(crate) fn change_vm(&mut self, id: VmId, epoch: u64, change: &VmChange, now_ms: u64) -> Outcome {
        let vm = self.placed_vm(id, epoch)?;
        match change {
            VmChange::Evict { why: Departure::Unhealthy, .. } => Self::unchanged(vm),
            VmChange::Evict { why, grace_ms } => self.evict(vm, *why, *grace_ms),
            VmChange::Preempt { grace_ms } if vm.can_be_stopped() => {
                self.leave(vm, Departure::Preempted, *grace_ms)
            }
            VmChange::Preempt { .. } => Self::unchanged(vm),
            VmChange::Refused { start } => self.refused(vm, *start),
            VmChange::Released => self.release(vm),
            VmChange::Place { node } => self.place(vm, *node, now_ms),
            VmChange::Restart { start } => self.restart(vm, *start),
            VmChange::Unhealthy { start } => self.unhealthy(vm, *start, now_ms),
            VmChange::GivenDisk => self.note_given_disk(VmRecord { ran_with: None, ..vm }),
            VmChange::Exchange(image) => self.note_exchange(vm, image.as_deref()),
            VmChange::Filling(filling) => self.grow_disk(vm, *filling),
            VmChange::Hold => self.hold(vm),
            VmChange::Withdrawn { since } => self.withdrawn(vm, *since),
            VmChange::ShareName => self.share_name(vm),
            VmChange::Warm { start } => self.warmed(vm, *start),
            VmChange::Remove(ending) => self.auto_remove(vm, *ending),
            VmChange::Expire(seen) => self.expire(vm, *seen),
            VmChange::Resume(step) => self.advance_resumption(vm, step),
        }
    }

    /// The VM, if this is its present placement.
    pub(crate) fn placed_vm(&self, id: VmId, epoch: u64) -> Result<VmRecord, Refusal> {
        let vm = self.vms.get(&id).ok_or(Refusal::NoVm)?;
        if vm.epoch == epoch { Ok(VmRecord::clone(vm)) } else { Err(Refusal::Epoch { now: vm.epoch }) }
    }

    pub(crate) fn unchanged(vm: VmRecord) -> Outcome {
        Ok(Answer::Vm { vm: Arc::new(vm), created: false })
    }

    pub(crate) fn changed_vm(&mut self, vm: VmRecord) -> Outcome {
        Ok(Answer::Vm { vm: self.put_vm(vm), created: false })
    }

    fn evict(&mut self, vm: VmRecord, why: Departure, grace_ms: u64) -> Outcome {
        let is_tied = why == Departure::Drained && self.is_tied(&vm, Cause::Drain);
        if !vm.can_be_moved() || is_tied { Self::unchanged(vm) } else { self.leave(vm, why, grace_ms) }
    }

    pub(crate) fn leave(&mut self, mut vm: VmRecord, why: Departure, grace_ms: u64) -> Outcome {
        if self.moving(vm.id).is_some() {
            return Self::unchanged(vm);
        }
        self.withdraw(&mut vm, grace_ms);
        vm.upkeep.leaving = Some(Leaving { why, grace_ms, released: false });
        self.touch_plan(vm.node);
        self.changed_vm(vm)
    }

    /// Whether a VM that its node refuses to start is moved. Otherwise it fails with the node's reason.
    pub fn goes_elsewhere(&self, vm: &VmRecord, start: u64) -> bool {
        self.may_give_up_disk(vm, Cause::Trouble).is_ok() && self.may_try_another_node(vm, start)
    }

    /// The conditions for that which do not concern its disk.
    pub(crate) fn may_try_another_node(&self, vm: &VmRecord, start: u64) -> bool {
        // Each placement causes one start, so there was no other one.
        let never_ran = vm.start <= vm.epoch;
        let has_volumes = vm.has_local_data();
        let waits = vm.spec.placement.on_node_loss == OnNodeLoss::Wait && (!never_ran || has_volumes);
        let current = vm.start == start && vm.desired == Desired::Running && vm.halted_since() == 0;
        current
            && !waits
            && !vm.never_forked()
            && self.nodes.values().any(|node| {
                let has_storages = node.has_storages(&vm.stored.storages);
                node.takes_vms() && has_storages && node.id != vm.node && !vm.upkeep.avoid.contains(&node.id)
            })
    }

    fn refused(&mut self, vm: VmRecord, start: u64) -> Outcome {
        if !self.may_try_another_node(&vm, start) || self.is_tied(&vm, Cause::Trouble) {
            return Self::unchanged(vm);
        }
        self.leave_at_once(vm)
    }

    /// Takes a VM off the plan of a node that has refused to start it.
    pub(crate) fn leave_at_once(&mut self, mut vm: VmRecord) -> Outcome {
        avoid(&mut vm);
        vm.upkeep.leaving = Some(Leaving { why: Departure::Refused, grace_ms: 0, released: false });
        vm.observed = Observed::nothing(vm.observed.start);
        vm.unlisted_since = self.touch_plan(vm.node);
        self.changed_vm(vm)
    }

    fn release(&mut self, mut vm: VmRecord) -> Outcome {
        let has_halted = vm.halted_since() > 0;
        match &mut vm.upkeep.leaving {
            Some(leaving) if has_halted && !leaving.released => leaving.released = true,
            _ => return Self::unchanged(vm),
        }
        self.changed_vm(vm)
    }

    fn place(&mut self, vm: VmRecord, node: NodeId, now_ms: u64) -> Outcome {
        if vm.desired == Desired::Gone {
            return Err(Refusal::Leaving(vm.name));
        }
        if !self.may_be_placed(&vm) {
            return Err(Refusal::NotReleased(vm.name));
        }
        if vm.is_parked() && vm.is_released() && node == vm.node {
            return self.resume(vm);
        }
        if vm.has_node() && self.is_tied(&vm, self.cause_to_move(&vm)) {
            return Err(Refusal::NotReleased(vm.name));
        }
        self.has_room_to_move(&vm, node)?;
        // With the same epoch, the agent returns the disk that it kept when the VM left its plan.
        let keeps_disk = node == vm.node && vm.has_volume;
        self.put_on(vm, node, keeps_disk, now_ms)
    }

    /// Gives a VM its place on a node that has room for it.
    pub(crate) fn put_on(
        &mut self,
        mut vm: VmRecord,
        node: NodeId,
        keeps_disk: bool,
        now_ms: u64,
    ) -> Outcome {
        let takes_volumes = !vm.stored.is_empty() && vm.desired == Desired::Running;
        if takes_volumes {
            self.check_volumes_on(&vm, node)?;
        }
        self.renew_volume_on(&vm, node, now_ms)?;
        let left = vm.node;
        let confirmed = vm.is_released().then(|| vm.halted_since());
        self.unindex(&vm);
        if !keeps_disk {
            vm.epoch = vm.next_epoch();
            vm.has_volume = false;
        }
        vm.node = node;
        vm.upkeep.parked_since = 0;
        vm.upkeep.leaving = None;
        vm.unlisted_since = 0;
        vm.running = None;
        vm.upkeep.unhealthy_starts = 0;
        if vm.desired == Desired::Running {
            vm.start = vm.start.saturating_add(1);
        }
        // Another VM may use the volumes of one that was stopped while it waited. It must not look as if it
        // were about to run.
        if vm.desired == Desired::Running || vm.attachments.mounts.is_empty() {
            vm.observed = Observed::nothing(vm.observed.start);
        }
        self.index(&vm);
        if takes_volumes {
            self.take_volumes(&vm);
        }
        let without = self.touch_plan(left);
        self.give_away(left, confirmed.unwrap_or(without));
        self.touch_plan(node);
        self.changed_vm(vm)
    }

    /// Whether it may be placed again. Nothing of it may run on its old node any more: that node has
    /// released it, or is down and either enforced leases or is vouched for by an operator. A VM that has
    /// ended or is not to run stays on a node that is down, with its disk. A fork that has not begun can only
    /// begin where it is.
    pub fn may_be_placed(&self, vm: &VmRecord) -> bool {
        if self.stays_for_recovery(vm)
            || vm.desired == Desired::Gone
            || vm.never_forked()
            || self.runs_once(vm)
        {
            return false;
        }
        if vm.is_released() {
            return true;
        }
        let runs = vm.desired == Desired::Running && (!vm.has_ended() || vm.restarts_by_itself());
        runs && self.is_lost_with_node(vm) && !self.is_tied(vm, Cause::NodeLost)
    }

    /// Like [`Self::has_room`], but the VM's old place does not count against its own anti-affinity.
    pub(crate) fn has_room_to_move(&mut self, vm: &VmRecord, node: NodeId) -> Result<(), Refusal> {
        self.view.take(vm.node, vm.id);
        let checked = self.has_room(vm, node);
        scheduling::put(&mut self.view, vm);
        checked
    }

    /// Checks whether the node can take this VM. This is the final check, whatever was planned before.
    pub(crate) fn has_room(&self, vm: &VmRecord, node: NodeId) -> Result<(), Refusal> {
        self.has_room_for(vm, node, &scheduling::request(vm))
    }

    pub(crate) fn has_room_for(
        &self,
        vm: &VmRecord,
        node: NodeId,
        request: &scheduler::Request<'_>,
    ) -> Result<(), Refusal> {
        let record = self.nodes.get(&node).ok_or(Refusal::NoNode(node))?;
        if let Some(reason) = scheduler::refuses(&self.view, request, node) {
            let why = self.refusal_words(node, reason, &vm.spec.placement);
            return Err(Refusal::NoRoom { node: record.name.clone(), why });
        }
        self.fits_plan(vm, node)
    }

    /// Checks the limits of a node's plan, which the scheduler does not know.
    ///
    /// # Errors
    /// The plan has no room for this VM.
    pub fn fits_plan(&self, vm: &VmRecord, node: NodeId) -> Result<(), Refusal> {
        if self.vm_count_on(node).saturating_add(self.incoming_on(node).vms) >= NODE_VMS_MAX {
            return Err(Refusal::TooMany(NODE_VMS_MAX));
        }
        let new_rules = self.outbound(&vm.project).filter(|_| !self.has_vms_on(&vm.project, node));
        self.check_plan_room(node, vm_plan_bytes(vm).saturating_add(rules_plan_bytes(&vm.project, new_rules)))
    }

    /// Checks whether its node has room to start a VM again that has ended.
    pub(crate) fn has_room_again(&self, vm: &VmRecord) -> Result<(), Refusal> {
        let Some(node) = self.view.node(vm.node) else { return Ok(()) };
        match scheduling::refuses_again(&self.view, vm) {
            Some(reason) => {
                let why = self.refusal_words(vm.node, reason, &vm.spec.placement);
                Err(Refusal::NoRoom { node: node.info.name.clone(), why })
            }
            None => Ok(()),
        }
    }

    fn restart(&mut self, mut vm: VmRecord, start: u64) -> Outcome {
        if vm.start != start || !vm.restarts_by_itself() {
            return Self::unchanged(vm);
        }
        self.has_room_again(&vm)?;
        vm.upkeep.restarts = vm.restarts_in_a_row().saturating_add(1);
        self.restart_vm(vm)
    }

    pub(crate) fn restart_vm(&mut self, mut vm: VmRecord) -> Outcome {
        self.begin_next_start(&mut vm);
        self.changed_vm(vm)
    }

    pub(crate) fn begin_next_start(&mut self, vm: &mut VmRecord) {
        vm.start = vm.next_start();
        vm.observed = Observed::nothing(vm.observed.start);
        self.touch_plan(vm.node);
    }

    /// Parks a VM that leaves its node, once a report shows that it has ended.
    pub(crate) fn note_departure(&mut self, vm: &mut VmRecord) {
        if vm.upkeep.leaving.is_some() && vm.unlisted_since == 0 && vm.has_ended() {
            self.park(vm);
        }
    }
}

/// Keeps the VM from being placed on its current node again.
pub(crate) fn avoid(vm: &mut VmRecord) {
    let node = vm.node;
    vm.upkeep.avoid.retain(|known| *known != node);
    vm.upkeep.avoid.push(node);
    if vm.upkeep.avoid.len() > AVOID_MAX {
        vm.upkeep.avoid.remove(0);
    }
}

impl VmRecord {
    /// Whether it may be evicted: it runs, and is not set to wait for its node.
    pub fn can_be_moved(&self) -> bool {
        self.can_be_stopped() && self.spec.placement.on_node_loss == OnNodeLoss::Restart
    }

    /// The change that stops it to make room for another VM.
    pub fn preemption(&self, grace_ms: u64) -> VmChange {
        match self.spec.placement.on_node_loss {
            OnNodeLoss::Restart => VmChange::Evict { why: Departure::Preempted, grace_ms },
            OnNodeLoss::Wait | OnNodeLoss::Unknown(_) => VmChange::Preempt { grace_ms },
        }
    }

    /// Whether it runs, and the cluster could start it again as it is.
    fn can_be_stopped(&self) -> bool {
        self.desired == Desired::Running
            && !self.has_ended()
            && self.upkeep.leaving.is_none()
            && !self.never_forked()
            && !self.is_rescue()
            && !self.may_be_suspended()
    }

    /// How often in a row it was restarted automatically. If its newest start ran for long before it ended,
    /// the count begins again.
    pub fn restarts_in_a_row(&self) -> u32 {
        let Observed { started_at_ms, ended_at_ms, .. } = self.observed;
        let ran_ms = ended_at_ms.zip(started_at_ms).map(|(end, begin)| end.saturating_sub(begin));
        let steady = ran_ms.is_some_and(|ms| ms >= self.spec.restart.backoff_max_ms);
        if steady { 0 } else { self.upkeep.restarts }
    }

    /// Whether it has ended although it is to run, and is started again: by its restart policy, or after a
    /// reboot of its guest or host.
    pub fn restarts_by_itself(&self) -> bool {
        let stays = self.upkeep.leaving.is_some() || self.is_rescue();
        if self.desired != Desired::Running || !self.has_ended() || stays {
            return false;
        }
        if self.upkeep.unfinished == self.start && self.start > 0 {
            return true;
        }
        let failed = self.observed.phase == Phase::Failed
            || self
                .observed
                .workload
                .is_some_and(|exit| exit != blixard_vmm_api::guest::WorkloadExit::Code(0));
        let wanted = match self.spec.restart.when {
            RestartWhen::Never | RestartWhen::Unknown(_) => false,
            RestartWhen::OnFailure => failed,
            RestartWhen::Always => true,
        };
        wanted && self.spec.restart.limit.is_none_or(|limit| self.upkeep.restarts < limit)
    }
}

#[cfg(test)]
#[path = "place_test.rs"]
mod tests;
