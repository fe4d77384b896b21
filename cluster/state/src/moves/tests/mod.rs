//! Tests of moves, pauses and suspensions. Each command runs in a `World`, whose hosts follow their plans.

mod failures;
mod groups;
mod inactive;
mod random;
mod resumptions;
mod steps;
mod world;

use blixard_agent_api::Inactive;
use blixard_api::VmId;
use blixard_api::vm::Phase;

use self::world::World;
use super::*;
use crate::storage::tests::{
    copy, drain, new_volume, remove, remove_node, start, stop, stored_vm, update, vm, vm_with,
};
use crate::testing::{id, move_id, volume_id};
use crate::{Capacity, Command, NodeChange, Observed, Outcome, Refusal};

/// The first move of a test.
pub(crate) const MOVE: u128 = 900;

/// Adds a complete move to the state of `table_test.rs`, which has only one node.
pub(crate) fn fill(state: &mut State) {
    state.put_move(MoveRecord::clone(&World::with([vm(1, NodeId(1), &[]), begin(1, NodeId(2))]).record()));
}

fn new_move(number: u128, of: u128, to: NodeId) -> NewMove {
    NewMove::new(move_id(number), "default".into(), Subject::Vm(id(of)), to)
}

fn begin(of: u128, to: NodeId) -> Command {
    MoveCommand::Begin(new_move(MOVE, of, to)).into()
}

fn begin_with_restart(of: u128, to: NodeId) -> Command {
    MoveCommand::Begin(NewMove { force_restart: true, ..new_move(MOVE, of, to) }).into()
}

fn cancel(id: MoveId) -> Command {
    MoveCommand::Fail { id, reason: "a user has cancelled it".into(), kind: MoveFailure::Cancelled }.into()
}

fn set(number: u128, inactive: Option<Inactive>) -> Command {
    Command::SetInactive { id: id(number), inactive }
}

fn suspend(number: u128) -> Command {
    set(number, Some(Inactive::Suspended))
}

fn fork(number: u128, of: u128, suspended: bool) -> Command {
    let (project, name) = ("default".into(), format!("v{number}"));
    Command::ForkVm {
        id: id(number),
        project,
        name,
        of: id(of),
        with: id(number),
        suspended,
        own: Box::default(),
    }
}

fn anywhere(command: Command) -> Command {
    Command::Anywhere { nodes: world::NODES.into(), command: Box::new(command) }
}

/// Gives a node room for so many VMs of the usual size.
fn room_for(node: NodeId, vms: u64) -> Command {
    let memory_mib = u64::from(crate::testing::vm().spec.memory_mib) * vms;
    let memory_mib = memory_mib + crate::NodePolicy::default().reserve_memory_mib;
    let capacity = Capacity { cpus: 64, memory_mib, disk_mib: 1 << 30, arch: Default::default() };
    Command::Node { node, change: NodeChange::Capacity(capacity) }
}

#[track_caller]
fn refusal(outcome: Outcome) -> MoveRefusal {
    match outcome {
        Err(Refusal::Move(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}
