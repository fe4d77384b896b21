//! The invariants of moves. `crate::invariants` lists them.

use std::collections::BTreeSet;

use super::{ENDED_MAX, MOVES_MAX, MoveIndex};
use crate::scheduler::Placed;
use crate::{NodeId, State};

/// What the scheduler's view has beside VMs and volumes.
pub(crate) fn reservations(state: &State) -> impl Iterator<Item = (NodeId, Placed)> {
    let copying = state.unfinished_moves().filter(|record| record.is_before_handover());
    copying.flat_map(|record| state.reservations(record).into_iter().map(|placed| (record.to, placed)))
}

pub(crate) fn are_indexed(state: &State) -> bool {
    let mut index = MoveIndex::default();
    state.moves().for_each(|record| index.add(record));
    let members: BTreeSet<_> = index.members.iter().map(|(id, _)| id).collect();
    index == state.move_index
        && members.len() == index.members.len()
        && index.unfinished.len() <= MOVES_MAX
        && index.done.len().max(index.failed.len()) <= ENDED_MAX
}

pub(crate) fn leave_groups_on_one_node(state: &State) -> bool {
    state.unfinished_moves().all(|record| {
        if record.is_before_handover() {
            record.group.ids().all(|id| state.is_on(id, record.from))
        } else {
            record.left_behind().all(|id| !state.is_on(id, record.from))
        }
    })
}

pub(crate) fn own_their_stopped_vms(state: &State) -> bool {
    let mut stopped = state.vms().filter(|vm| vm.is_stopped_for_move());
    stopped.all(|vm| state.moving(vm.id).is_some_and(|record| record.is_before_handover()))
}
