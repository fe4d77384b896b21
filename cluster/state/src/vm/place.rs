//! Applies commands that move and restart VMs. A VM never runs on two nodes: it is placed again only after
//! its node has confirmed that nothing of it is left, or is down and its lease has ended.

use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::placement::{OnNodeLoss, RestartWhen};
use blixard_api::vm::{Desired, Phase};

use crate::level::UNSTARTED_LEVEL;
use crate::scheduler::Reason;
use crate::{
    Answer, Departure, Leaving, NODE_VMS_MAX, NodeId, NodeStatus, Observed, Outcome, PLAN_BYTES_MAX, Refusal,
    State, VmChange, VmRecord, scheduler, scheduling,
};

/// Maximum number of nodes that a VM avoids. Beyond that, the oldest may be tried again.
const AVOID_MAX: usize = 64;

impl State {
    pub(crate) fn change_vm(&mut self, id: VmId, epoch: u64, change: &VmChange, now_ms: u64) -> Outcome {
        let vm = self.vms.get(&id).ok_or(Refusal::NoVm)?;
        if vm.epoch != epoch {
            return Err(Refusal::Epoch { now: vm.epoch });
        }
        let vm = vm.as_ref().clone();
        match change {
            VmChange::Evict { why: Departure::Unhealthy, grace_ms } => self.evict_unhealthy(vm, *grace_ms),
            VmChange::Evict { why, grace_ms } => self.evict(vm, *why, *grace_ms),
            VmChange::Refused { start } => self.refused(vm, *start),
            VmChange::Released => self.release(vm),
            VmChange::Place { node } => self.place(vm, *node),
            VmChange::Restart { start } => self.restart(vm, *start),
            VmChange::Unhealthy { start } => self.unhealthy(vm, *start, now_ms),
            VmChange::Hold => self.hold(vm),
            VmChange::Remove(ending) => self.auto_remove(vm, *ending),
        }
    }

    pub(crate) fn unchanged(vm: VmRecord) -> Outcome {
        Ok(Answer::Vm { vm: Arc::new(vm), created: false })
    }

    pub(crate) fn changed_vm(&mut self, vm: VmRecord) -> Outcome {
        Ok(Answer::Vm { vm: self.put_vm(vm), created: false })
    }

    fn evict(&mut self, mut vm: VmRecord, why: Departure, grace_ms: u64) -> Outcome {
        if !vm.can_be_moved() {
            return Self::unchanged(vm);
        }
        vm.upkeep.leaving = Some(Leaving { why, grace_ms, released: false });
        self.touch_plan(vm.node);
        self.changed_vm(vm)
    }

    /// Whether a VM that its node refuses to start is moved. It stays if it must wait for a disk that may
    /// contain data, or if no other node is left.
    pub fn goes_elsewhere(&self, vm: &VmRecord, start: u64) -> bool {
        // Each placement causes one start, so there was no other one.
        let never_ran = vm.start <= vm.epoch;
        let has_volumes = !vm.attachments.mounts.is_empty();
        let waits = vm.spec.placement.on_node_loss == OnNodeLoss::Wait && (!never_ran || has_volumes);
        let current = vm.start == start && vm.desired == Desired::Running && vm.unlisted_since == 0;
        // On another node it would begin with its workload, and without its disk.
        let is_rescue = vm.is_rescue() && self.feature_level() >= UNSTARTED_LEVEL;
        current
            && !waits
            && !is_rescue
            && !vm.never_forked()
            && self
                .nodes
                .values()
                .any(|node| node.takes_vms() && node.id != vm.node && !vm.upkeep.avoid.contains(&node.id))
    }

    fn refused(&mut self, mut vm: VmRecord, start: u64) -> Outcome {
        if !self.goes_elsewhere(&vm, start) {
            return Self::unchanged(vm);
        }
        avoid(&mut vm);
        vm.upkeep.leaving = Some(Leaving { why: Departure::Refused, grace_ms: 0, released: false });
        vm.observed = Observed::nothing(vm.observed.start);
        vm.unlisted_since = self.touch_plan(vm.node);
        self.changed_vm(vm)
    }

    fn release(&mut self, mut vm: VmRecord) -> Outcome {
        let off_plan = vm.unlisted_since > 0 && vm.desired != Desired::Gone;
        match &mut vm.upkeep.leaving {
            Some(leaving) if off_plan && !leaving.released => leaving.released = true,
            _ => return Self::unchanged(vm),
        }
        self.changed_vm(vm)
    }

    fn place(&mut self, mut vm: VmRecord, node: NodeId) -> Outcome {
        if vm.desired == Desired::Gone {
            return Err(Refusal::Leaving(vm.name));
        }
        if !self.may_be_placed(&vm) {
            return Err(Refusal::NotReleased(vm.name));
        }
        self.has_room(&vm, node)?;
        let left = vm.node;
        let confirmed = vm.upkeep.leaving.filter(|leaving| leaving.released).map(|_| vm.unlisted_since);
        self.unindex(&vm);
        vm.node = node;
        vm.epoch = vm.epoch.saturating_add(1);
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
        vm.has_volume = false;
        self.index(&vm);
        let without = self.touch_plan(left);
        self.give_away(left, confirmed.unwrap_or(without));
        self.touch_plan(node);
        self.changed_vm(vm)
    }

    /// Whether it may be placed on another node. Nothing of it may run on the old one any more: that node has
    /// released it, or is down and either enforced leases or is vouched for by an operator. A VM that has
    /// ended or is not to run stays on a node that is down, with its disk. A fork that has not begun can only
    /// begin where it is.
    pub fn may_be_placed(&self, vm: &VmRecord) -> bool {
        if vm.desired == Desired::Gone || vm.never_forked() {
            return false;
        }
        if vm.upkeep.leaving.is_some_and(|leaving| leaving.released) {
            return true;
        }
        let runs = vm.desired == Desired::Running && (!vm.has_ended() || vm.restarts_by_itself());
        runs && vm.spec.placement.on_node_loss == OnNodeLoss::Restart
            && !vm.may_run_on()
            && !vm.is_rescue()
            && self.nodes.get(&vm.node).is_some_and(|node| {
                node.offer.status == NodeStatus::Down && (node.offer.leased || node.offer.vouched)
            })
    }

    /// Checks whether the node can take this VM. This is the final check, whatever was planned before.
    pub(crate) fn has_room(&self, vm: &VmRecord, node: NodeId) -> Result<(), Refusal> {
        let record = self.nodes.get(&node).ok_or(Refusal::NoNode(node))?;
        if let Some(reason) = scheduler::refuses(&self.view, &scheduling::request(vm), node) {
            let why = scheduler::Explanation::words(reason, &vm.spec.placement);
            return Err(Refusal::NoRoom { node: record.name.clone(), why });
        }
        if self.vm_count_on(node) >= NODE_VMS_MAX {
            return Err(Refusal::TooMany(NODE_VMS_MAX));
        }
        let bytes = self.plan_bytes.get(&node).copied().unwrap_or(0);
        if bytes.saturating_add(crate::vm::indexes::vm_plan_bytes(vm)) > PLAN_BYTES_MAX {
            return Err(Refusal::PlanFull);
        }
        Ok(())
    }

    /// Checks whether its node has room to start a VM again that has ended.
    pub(crate) fn has_room_again(&self, vm: &VmRecord) -> Result<(), Refusal> {
        let Some(node) = self.view.node(vm.node) else { return Ok(()) };
        let own = node.vms.get(&vm.id).map(|placed| placed.size).unwrap_or_default();
        let short = node.short_of(scheduling::size(&vm.largest()), own).map(Reason::Room);
        let devices =
            (!node.has_accelerators(&vm.spec.placement.accelerators)).then_some(Reason::Accelerators);
        match short.or(devices) {
            Some(reason) => {
                let why = scheduler::Explanation::words(reason, &vm.spec.placement);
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
        vm.start = self.next_start(vm);
        vm.observed = Observed::nothing(vm.observed.start);
        self.touch_plan(vm.node);
    }

    /// Takes a VM that leaves its node off the plan, once a report shows that it has ended. If it is to run,
    /// it is shown as pending and not as ended.
    pub(crate) fn note_departure(&mut self, vm: &mut VmRecord) {
        if vm.upkeep.leaving.is_none() || vm.unlisted_since > 0 || !vm.has_ended() {
            return;
        }
        vm.unlisted_since = self.touch_plan(vm.node);
        if vm.desired == Desired::Running {
            let reason = Some("it waits for another node".to_owned());
            vm.observed = Observed { reason, ..Observed::nothing(vm.observed.start) };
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
    /// Whether it may be stopped and placed on another node with a new disk: it runs, and is not set to wait
    /// for its node.
    pub fn can_be_moved(&self) -> bool {
        self.desired == Desired::Running
            && !self.has_ended()
            && self.upkeep.leaving.is_none()
            && !self.never_forked()
            && !self.is_rescue()
            && self.spec.placement.on_node_loss == OnNodeLoss::Restart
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
