//! The leader's own work: it places VMs that have no node, empties drained nodes, restarts VMs that have
//! ended, resumes VMs on other nodes, and hands over idle volumes on storages. Each round derives what to do
//! from the replicated state, so a new leader continues where the old one stopped. Repeating a command
//! changes nothing, because each names the placement or start that it is for.

mod drains;
mod victims;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use blixard_api::{MoveId, VmId};
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use self::drains::drains;
use super::lead;
use crate::drain::linked;
use crate::raft::Consensus;
use crate::scheduler::{Data, Request, View, find, refuses};
use crate::state::vm::attention::Attention;
use crate::state::vm::disk::Cause;
use crate::state::{Command, NodeId, NodeStatus, State, VmChange, VmRecord, scheduling};

/// Most commands of one round.
const COMMANDS_MAX: usize = 1024;

/// What is remembered between two rounds. If it is lost, pauses and time limits begin again, and
/// nothing else happens.
#[derive(Debug, Default)]
pub struct Memory {
    /// When the end of a start was seen, by VM: start and milliseconds of CLOCK_MONOTONIC.
    ended: BTreeMap<VmId, (u64, u64)>,
    /// The moves that have not ended.
    unfinished: Ages<MoveId>,
    /// The moves that have failed.
    failed: Ages<MoveId>,
    /// The VMs of drained nodes that are starting.
    starting: Ages<VmId>,
    /// The Unix time of the round, for the ids of new moves.
    unix_ms: u64,
}

/// Since when each of some things has been seen in every round.
#[derive(Debug)]
struct Ages<Id> {
    since_ms: BTreeMap<Id, u64>,
    now_ms: u64,
}

impl<Id> Default for Ages<Id> {
    fn default() -> Self {
        Self { since_ms: BTreeMap::new(), now_ms: 0 }
    }
}

impl<Id: Ord + Copy> Ages<Id> {
    fn see(&mut self, ids: impl Iterator<Item = Id>, now_ms: u64) {
        self.since_ms = ids.map(|id| (id, self.since_ms.get(&id).copied().unwrap_or(now_ms))).collect();
        self.now_ms = now_ms;
    }

    fn age_ms(&self, id: Id) -> u64 {
        self.since_ms.get(&id).map_or(0, |since_ms| self.now_ms.saturating_sub(*since_ms))
    }

    fn older_than(&self, age_ms: u64) -> BTreeSet<Id> {
        self.since_ms.keys().copied().filter(|id| self.age_ms(*id) >= age_ms).collect()
    }
}

/// The work of one round.
#[derive(Debug)]
pub struct Round {
    waiting: Waiting,
    others: Vec<Command>,
}

impl Round {
    /// Collects what is due now. Pure, except that it changes `memory`.
    pub fn of(state: &State, memory: &mut Memory, now_ms: u64) -> Self {
        memory.unfinished.see(state.unfinished_moves().map(|record| record.id), now_ms);
        memory.failed.see(state.moves().filter(|it| it.failure.is_some()).map(|record| record.id), now_ms);
        let mut others = drains(state, memory, now_ms);
        others.extend(restarts(state, memory, now_ms));
        for vm in state.vms_needing(Attention::Resumption) {
            others.extend(state.resumption_step(vm, move_id(state, vm.id, memory.unix_ms), memory.unix_ms));
        }
        let victims = victims::Victims::of(state, memory);
        others.extend(victims.too_slow(state));
        Self { waiting: Waiting::of(state, &state.vms_to_place(), victims), others }
    }

    /// Returns the commands of this round. `newest` returns the present state, for a moment.
    pub fn commands<S: Deref<Target = State>>(self, newest: impl Fn() -> S) -> Vec<Command> {
        let mut commands = self.waiting.place(newest);
        commands.extend(self.others);
        commands.truncate(COMMANDS_MAX);
        commands
    }
}

fn change(vm: &VmRecord, change: VmChange) -> Command {
    Command::Vm { id: vm.id, epoch: vm.epoch, change }
}

/// The id of a move that the leader begins for a VM or volume. It is the same in each run of a simulation.
fn move_id(state: &State, subject: VmId, unix_ms: u64) -> MoveId {
    let hash = Sha256::new()
        .chain_update(subject.to_u128().to_le_bytes())
        .chain_update(state.revision().to_le_bytes());
    let random = hash.finalize().iter().fold(0_u128, |sum, byte| sum << 8 | u128::from(*byte));
    // Lists of moves are in order of id.
    MoveId::from_parts(unix_ms, random)
}

/// VMs without a node, and a copy of what is needed to place them. Placing the VMs of a whole rack takes
/// long, and a lock on the state would block all requests meanwhile.
#[derive(Debug)]
struct Waiting {
    vms: Vec<(Arc<VmRecord>, Destination)>,
    view: View,
    up: BTreeSet<NodeId>,
    /// Where few nodes keep images, the others do not report which ones they lack.
    knows_images: bool,
    victims: victims::Victims,
}

/// Where a waiting VM may go.
#[derive(Debug, Clone, Copy)]
enum Destination {
    Anywhere,
    /// The node that one of its stored volumes cannot leave.
    Volumes(NodeId),
    /// The node that has its disk.
    Home,
}

impl Destination {
    fn of(state: &State, vm: &VmRecord) -> Self {
        let free = || state.node_of_pinned_volumes(vm).map_or(Self::Anywhere, Self::Volumes);
        match state.cause_to_move(vm) {
            _ if !vm.has_node() => free(),
            Cause::Drain => Self::Home,
            cause if state.may_give_up_disk(vm, cause).is_ok() => free(),
            _ => Self::Home,
        }
    }
}

impl Waiting {
    fn of(state: &State, waiting: &[&Arc<VmRecord>], victims: victims::Victims) -> Self {
        let mut vms: Vec<_> = waiting.iter().map(|vm| (Arc::clone(vm), Destination::of(state, vm))).collect();
        let lost = vms.iter().filter(|(vm, _)| state.cause_to_move(vm) == Cause::NodeLost);
        let held = linked::waiting_for(state, &lost.map(|(vm, _)| vm.node).collect());
        vms.retain(|(vm, _)| !vm.has_node() || !held.contains(&vm.id));
        let view = if vms.is_empty() { View::default() } else { state.view().clone() };
        let up = state.nodes().filter(|node| node.offer.status == NodeStatus::Up).map(|node| node.id);
        Self { vms, view, up: up.collect(), knows_images: state.all_keep_images(), victims }
    }

    /// Places the VMs: those of the highest priority first, then the oldest. Each decision takes the previous
    /// ones into account. Each command is checked again when it is applied, by the state of that moment.
    fn place<S: Deref<Target = State>>(self, newest: impl Fn() -> S) -> Vec<Command> {
        let Self { mut vms, mut view, up, knows_images, victims: mut making_room } = self;
        making_room.take_off(&mut view);
        vms.sort_by_key(|(vm, _)| (Reverse(vm.spec.placement.priority), vm.id));
        let mut commands = Vec::new();
        let mut hopeless = scheduling::Hopeless::default();
        for (vm, destination) in &vms {
            if commands.len() >= COMMANDS_MAX {
                break;
            }
            let fixed = match *destination {
                Destination::Anywhere | Destination::Volumes(_) => None,
                Destination::Home
                    if up.contains(&vm.node) && scheduling::refuses_again(&view, vm).is_none() =>
                {
                    Some(vm.node)
                }
                Destination::Home => continue,
            };
            // The VM may still count on its old node. Taking it away there makes room for others if that node
            // is up, and no longer keeps members of its groups away.
            let makes_room = up.contains(&vm.node) || !vm.spec.placement.anti_affinity.is_empty();
            if view.take(vm.node, vm.id) && makes_room {
                hopeless.clear();
            }
            if fixed.is_none() && hopeless.has_one_like(vm) {
                continue;
            }
            let mut request = scheduling::request(vm);
            if let Destination::Volumes(node) = destination {
                let has_all = |all: &[String]| {
                    view.node(*node).is_some_and(|it| all.iter().all(|name| it.info.storages.contains(name)))
                };
                // No other VM may be preempted for a place that the state would refuse.
                match request.data {
                    Data::Only(nodes) if !nodes.contains(node) => continue,
                    Data::Storages(all) if !has_all(all) => continue,
                    _ => {}
                }
                request.data = Data::Only(std::slice::from_ref(node));
            }
            let image = request.image.filter(|_| knows_images);
            let found = match fixed {
                Some(node) => Some((node, Vec::new())),
                None => find(&view, &Request { image, ..request }),
            };
            let found = found.filter(|(_, victims)| victims.is_empty() || can_preempt(&newest(), victims));
            let Some((node, victims)) = found else {
                if matches!(destination, Destination::Anywhere) {
                    hopeless.add(vm);
                }
                continue;
            };
            if victims.is_empty() {
                // The room may be that of a victim which is still being copied.
                let is_early = making_room.frees(node)
                    && match destination {
                        Destination::Home => scheduling::refuses_again(newest().view(), vm).is_some(),
                        _ => refuses(newest().view(), &request, node).is_some(),
                    };
                commands.extend((!is_early).then(|| change(vm, VmChange::Place { node })));
                view.put(node, scheduling::placed_whole(vm));
                continue;
            }
            // The VM may have been stopped or removed meanwhile. No other VM has to leave for it then.
            let state = newest();
            if state.vm(vm.id).is_none_or(|now| !Arc::ptr_eq(now, vm)) {
                continue;
            }
            for id in victims {
                // VMs that follow see this victim as gone, and need not stop it again.
                view.take(node, id);
                let victim = state.vm(id).filter(|vm| vm.node == node && vm.upkeep.leaving.is_none());
                commands
                    .extend(victim.and_then(|victim| making_room.displace(&state, &mut view, victim, vm)));
            }
            view.put(node, scheduling::placed_whole(vm));
            hopeless.clear();
        }
        commands
    }
}

/// During an upgrade the preemption of a victim may be refused. The others would then leave for nothing.
fn can_preempt(state: &State, victims: &[VmId]) -> bool {
    let mut all = victims.iter().filter_map(|id| state.vm(*id));
    all.all(|vm| crate::state::upgrade::check(state, &change(vm, vm.preemption(0))).is_ok())
}

/// Restarts VMs that have ended or are unhealthy, if their policy asks for it and the pause is over.
fn restarts(state: &State, memory: &mut Memory, now_ms: u64) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut ended = BTreeMap::new();
    for vm in state.vms_needing(Attention::Restart).filter(|vm| state.moving(vm.id).is_none()) {
        let seen = memory.ended.get(&vm.id).filter(|(start, _)| *start == vm.start);
        let (_, seen_ms) = seen.copied().unwrap_or((vm.start, now_ms));
        ended.insert(vm.id, (vm.start, seen_ms));
        if now_ms.saturating_sub(seen_ms) >= vm.spec.restart.pause_ms(vm.restarts_in_a_row()) {
            commands.push(change(
                vm,
                if vm.has_ended() {
                    VmChange::Restart { start: vm.start }
                } else {
                    VmChange::Unhealthy { start: vm.start }
                },
            ));
        }
    }
    memory.ended = ended;
    commands
}

/// Does this work while this node leads, until `stop`.
pub async fn run(consensus: Consensus, stop: CancellationToken) {
    let mut memory = Memory::default();
    let work = || {
        let now_ms = consensus.clock().monotonic_us() / 1000;
        memory.unix_ms = consensus.clock().now_ms();
        let round = Round::of(&consensus.replica().state(), &mut memory, now_ms);
        let mut commands = round.commands(|| consensus.replica().state());
        commands.extend(consensus.replica().state().storage_upkeep());
        commands
    };
    lead(&consensus, work, &stop).await;
}

#[cfg(test)]
mod moves_test;
#[cfg(test)]
#[path = "upkeep_test.rs"]
mod tests;
