//! How old clusters evicted and placed VMs: an evicted VM left the plan, and began with an empty disk.

use blixard_api::VmId;
use blixard_api::vm::Desired;

use super::REBOOT_LEVEL;
use crate::scheduler::{NodeInfo, Size};
use crate::vm::place::avoid;
use crate::{
    Departure, Leaving, NodeId, Observed, Outcome, Refusal, State, Upkeep, VmChange, VmRecord, scheduling,
};

/// How often a VM was restarted on one node without becoming healthy, before it was moved.
const RESTARTS_HERE_MAX: u64 = 3;

/// No disk tied a VM to its node, and the attempt of a job was a VM like any other.
pub(super) fn change_vm(state: &mut State, id: VmId, epoch: u64, change: &VmChange, now_ms: u64) -> Outcome {
    let mut vm = state.placed_vm(id, epoch)?;
    match *change {
        VmChange::Evict { why: Departure::Unhealthy, grace_ms } => {
            let has_tried = vm.upkeep.unhealthy_starts >= RESTARTS_HERE_MAX;
            if !(has_tried && vm.restarts_for_health() && vm.can_be_moved()) {
                return State::unchanged(vm);
            }
            avoid(&mut vm);
            vm.upkeep.unhealthy_starts = 0;
            state.leave(vm, Departure::Unhealthy, grace_ms)
        }
        VmChange::Evict { why, grace_ms } if vm.can_be_moved() => state.leave(vm, why, grace_ms),
        VmChange::Refused { start } if state.may_try_another_node(&vm, start) => state.leave_at_once(vm),
        VmChange::Place { .. } if vm.desired == Desired::Gone => Err(Refusal::Leaving(vm.name)),
        VmChange::Place { .. } if !may_be_placed(state, &vm) => Err(Refusal::NotReleased(vm.name)),
        VmChange::Place { node } => {
            state.has_room(&vm, node)?;
            state.put_on(vm, node, false, now_ms)
        }
        _ => state.change_vm(id, epoch, change, now_ms),
    }
}

fn may_be_placed(state: &State, vm: &VmRecord) -> bool {
    let runs = vm.desired == Desired::Running && (!vm.has_ended() || vm.restarts_by_itself());
    let fails_over = runs && state.is_lost_with_node(vm) && !vm.has_local_volumes() && !vm.is_rescue();
    !vm.never_forked() && (vm.is_released() || fails_over)
}

pub(super) fn record_report(state: &mut State, id: VmId, node: NodeId, epoch: u64, observed: &Observed) {
    let Some(mut vm) = state.reported(id, node, epoch, observed) else { return };
    if vm.upkeep.leaving.is_some() && vm.unlisted_since == 0 && vm.has_ended() {
        vm.unlisted_since = state.touch_plan(vm.node);
        if vm.desired == Desired::Running {
            let reason = Some("it waits for another node".to_owned());
            vm.observed = Observed { reason, ..Observed::nothing(vm.observed.start) };
        }
    }
    if state.feature_level() >= REBOOT_LEVEL {
        state.start_interrupted(&mut vm);
    }
    state.put_vm(vm);
}

/// The VMs that are shutting down for an eviction, with their placements.
pub(super) fn evicted(state: &State) -> Vec<(VmId, u64, Leaving)> {
    let listed = state.vms().filter(|vm| vm.unlisted_since == 0);
    listed.filter_map(|vm| Some((vm.id, vm.epoch, vm.upkeep.leaving?))).collect()
}

/// A stop did not end an eviction.
pub(super) fn continue_evictions(state: &mut State, evicted: Vec<(VmId, u64, Leaving)>) {
    for (id, epoch, leaving) in evicted {
        if state.vm(id).is_some_and(|vm| vm.epoch == epoch && vm.upkeep.leaving.is_none()) {
            state.rewrite_vm(id, |vm| vm.upkeep.leaving = Some(leaving));
        }
    }
}

/// A suspended fork needed room for its memory too.
pub(super) fn check_room_for_fork(state: &State, id: VmId, parent: &VmRecord) -> Result<(), Refusal> {
    let spec = parent.config().spec.clone().into();
    let fork = VmRecord { id, spec, running: None, upkeep: Upkeep::default(), ..parent.clone() };
    state.has_room(&fork, parent.node)
}

/// An evicted VM never returned to its place, so it could grow beyond the room there.
pub(super) fn with_room_if_leaving(
    state: &mut State,
    vm: &VmRecord,
    update: impl FnOnce(&mut State) -> Outcome,
) -> Outcome {
    let node = state.node(vm.node).filter(|_| vm.upkeep.leaving.is_some());
    let Some(real) = node.map(|node| scheduling::node_info(node)) else { return update(state) };
    let plenty = 1 << 40;
    let room = Size { cpu_milli: plenty, memory_mib: plenty, pinned_mib: plenty, disk_mib: plenty };
    state.view.set_node(NodeInfo { room: Some(room), ..real.clone() });
    let outcome = update(state);
    state.view.set_node(real);
    outcome
}
