//! Makes room for a VM of higher priority. A victim moves live if a node has room for it. It is stopped if
//! none has, or if its move fails or takes too long.

use std::collections::BTreeSet;

use blixard_api::{MoveId, VmId};

use super::{Memory, change, move_id};
use crate::drain::linked;
use crate::drain::room::Load;
use crate::scheduler::View;
use crate::state::moves::{MoveCause, MoveCommand, MoveFailure, MoveRecord, NewMove, Subject};
use crate::state::{Command, NodeId, State, VmRecord};

/// Longest time that the important VM waits for the move of a victim. A guest has as long to shut down.
pub(super) const MOVE_MS_MAX: u64 = 30_000;
/// For this long after a failed move, a victim is stopped without another attempt.
const FAILURE_MS: u64 = 600_000;

/// The moves that matter to preemptions.
#[derive(Debug, Default)]
pub(super) struct Victims {
    /// The VMs that are moving to make room, each with its node.
    moving: BTreeSet<(NodeId, VmId)>,
    /// Unfinished moves of any cause that have reached the time limit.
    late: BTreeSet<MoveId>,
    /// The VMs whose live move has failed recently.
    failed: BTreeSet<VmId>,
    unix_ms: u64,
}

fn give_up(record: &MoveRecord) -> Command {
    let reason = format!("a VM of higher priority needs the room, and waits only {} s", MOVE_MS_MAX / 1000);
    MoveCommand::Fail { id: record.id, reason, kind: MoveFailure::Cancelled }.into()
}

fn preemptions(state: &State) -> impl Iterator<Item = &MoveRecord> {
    let all = state.unfinished_moves().map(AsRef::as_ref);
    all.filter(|record| record.cause == MoveCause::Preemption && record.is_before_handover())
}

impl Victims {
    pub(super) fn of(state: &State, memory: &Memory) -> Self {
        let is_recent = |it: &MoveRecord| it.failure.is_some() && memory.failed.age_ms(it.id) < FAILURE_MS;
        Self {
            moving: preemptions(state).filter_map(|record| Some((record.from, record.group.live?))).collect(),
            unix_ms: memory.unix_ms,
            late: memory.unfinished.older_than(MOVE_MS_MAX),
            failed: state.moves().filter(|it| is_recent(it)).filter_map(|record| record.group.live).collect(),
        }
    }

    /// Ends the moves of victims that have reached the time limit. The next round stops these VMs.
    pub(super) fn too_slow(&self, state: &State) -> Vec<Command> {
        preemptions(state).filter(|record| self.late.contains(&record.id)).map(give_up).collect()
    }

    /// Frees the room of the moving victims in a planner's view, so that it chooses no others.
    pub(super) fn take_off(&self, view: &mut View) {
        for (node, vm) in &self.moving {
            view.take(*node, *vm);
        }
    }

    /// Whether a victim is moving away from this node.
    pub(super) fn frees(&self, node: NodeId) -> bool {
        self.moving.range((node, VmId::from_u128(0))..).next().is_some_and(|(from, _)| *from == node)
    }

    /// The command that makes a victim leave its node, if one is due. The victim is on no node of the view.
    pub(super) fn displace(
        &mut self,
        state: &State,
        view: &mut View,
        victim: &VmRecord,
        important: &VmRecord,
    ) -> Option<Command> {
        if let Some(record) = state.moving(victim.id) {
            return (record.is_before_handover() && self.late.contains(&record.id)).then(|| give_up(record));
        }
        let grace_ms = important.spec.placement.preemption.grace_ms_for(victim.spec.stop_grace_ms);
        let moved = self.live_move(state, view, victim, important.spec.placement.priority);
        Some(moved.unwrap_or_else(|| change(victim, victim.preemption(grace_ms))))
    }

    fn live_move(
        &mut self,
        state: &State,
        view: &mut View,
        victim: &VmRecord,
        priority: u16,
    ) -> Option<Command> {
        let subject = Subject::Vm(victim.id);
        let group = state.group_of(subject, false).ok().filter(|group| group.live == Some(victim.id))?;
        // The important VM does not wait for tied volumes, which the victim does not use.
        if self.failed.contains(&victim.id) || !group.tied.is_empty() || linked::must_stay(state, victim) {
            return None;
        }
        let load = Load::of(state, group);
        let to = load.best(view, &[victim.node])?;
        let new = NewMove::new(move_id(state, victim.id, self.unix_ms), &victim.project, subject, to);
        let new = NewMove { cause: MoveCause::Preemption, reserves: priority, ..new };
        state.check_move(&new).ok()?;
        load.put(view, to);
        self.moving.insert((victim.node, victim.id));
        Some(MoveCommand::Begin(new).into())
    }
}
