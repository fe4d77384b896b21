//! The leader's own work: it places VMs that have no node, empties drained nodes, restarts VMs that have
//! ended, and hands over idle volumes on storages. Each round derives what to do from the replicated state,
//! so a new leader continues where the old one stopped. Repeating a command changes nothing, because each
//! names the placement or start that it is for.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::VmId;
use tokio_util::sync::CancellationToken;

use super::lead;
use crate::drain::{Drain, drained, linked};
use crate::raft::Consensus;
use crate::scheduler::{Data, Request, View, find};
use crate::state::level::OWN_DISK_LEVEL;
use crate::state::vm::disk::Cause;
use crate::state::{Command, Departure, NodeId, NodeStatus, State, VmChange, VmRecord, scheduling};

/// Most VMs that leave a drained node at the same time.
const LEAVING_MAX: usize = 16;
/// Most commands of one round.
const COMMANDS_MAX: usize = 1024;

/// What is remembered between two rounds. If it is lost, pauses before restarts begin again, and
/// nothing else happens.
#[derive(Debug, Default)]
pub struct Memory {
    /// When the end of a start was seen, by VM: start and milliseconds of CLOCK_MONOTONIC.
    ended: BTreeMap<VmId, (u64, u64)>,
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
        let (mut others, targets) = drains(state);
        others.extend(restarts(state, memory, now_ms));
        Self { waiting: Waiting::of(state, &targets), others }
    }

    /// Returns the commands of this round. `newest` returns the present record of a VM.
    pub fn commands(self, newest: impl Fn(VmId) -> Option<Arc<VmRecord>>) -> Vec<Command> {
        let mut commands = self.waiting.place(newest);
        commands.extend(self.others);
        commands.truncate(COMMANDS_MAX);
        commands
    }
}

fn change(vm: &VmRecord, change: VmChange) -> Command {
    Command::Vm { id: vm.id, epoch: vm.epoch, change }
}

/// VMs without a node, and a copy of what is needed to place them. Placing the VMs of a whole rack takes
/// long, and a lock on the state would block all requests meanwhile.
#[derive(Debug)]
struct Waiting {
    vms: Vec<(Arc<VmRecord>, Destination)>,
    /// VMs that a preemption would cost their disks.
    protected: BTreeSet<VmId>,
    view: View,
    up: BTreeSet<NodeId>,
    /// Where few nodes keep images, the others do not report which ones they lack.
    knows_images: bool,
}

/// Where a waiting VM may go.
#[derive(Debug, Clone, Copy)]
enum Destination {
    Anywhere,
    /// The node that a drain has chosen.
    Target(NodeId),
    /// The node that one of its stored volumes cannot leave.
    Volumes(NodeId),
    /// The node that has its disk.
    Home,
}

impl Destination {
    fn of(state: &State, vm: &VmRecord, targets: &Targets) -> Self {
        let free = || state.node_of_pinned_volumes(vm).map_or(Self::Anywhere, Self::Volumes);
        match state.cause_to_move(vm) {
            _ if !vm.has_node() => free(),
            Cause::Drain => targets.get(&vm.id).copied().map_or(Self::Home, Self::Target),
            cause if state.may_give_up_disk(vm, cause).is_ok() => free(),
            _ => Self::Home,
        }
    }
}

impl Waiting {
    fn of(state: &State, targets: &Targets) -> Self {
        let waiting = state.vms().filter(|vm| state.may_be_placed(vm));
        let mut vms: Vec<_> =
            waiting.map(|vm| (Arc::clone(vm), Destination::of(state, vm, targets))).collect();
        let lost = vms.iter().filter(|(vm, _)| state.cause_to_move(vm) == Cause::NodeLost);
        let held = linked::waiting_for(state, &lost.map(|(vm, _)| vm.node).collect());
        vms.retain(|(vm, _)| !vm.has_node() || !held.contains(&vm.id));
        let mut protected = BTreeSet::new();
        if !vms.is_empty() && state.feature_level() < OWN_DISK_LEVEL {
            protected.extend(state.vms().filter(|vm| !state.may_preempt(vm)).map(|vm| vm.id));
        }
        let view = if vms.is_empty() { View::default() } else { state.view().clone() };
        let up = state.nodes().filter(|node| node.offer.status == NodeStatus::Up).map(|node| node.id);
        Self { vms, protected, view, up: up.collect(), knows_images: state.all_keep_images() }
    }

    /// Places the VMs: those of the highest priority first, then the oldest. Each decision takes the previous
    /// ones into account. Each command is checked again when it is applied, by the state of that moment.
    fn place(self, newest: impl Fn(VmId) -> Option<Arc<VmRecord>>) -> Vec<Command> {
        let Self { mut vms, protected, mut view, up, knows_images } = self;
        vms.sort_by_key(|(vm, _)| (Reverse(vm.spec.placement.priority), vm.id));
        let mut commands = Vec::new();
        let mut hopeless = scheduling::Hopeless::default();
        for (vm, destination) in &vms {
            if commands.len() >= COMMANDS_MAX {
                break;
            }
            let fixed = match *destination {
                Destination::Anywhere | Destination::Volumes(_) => None,
                Destination::Target(node) => Some(node),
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
            let found = found.filter(|(_, victims)| !victims.iter().any(|id| protected.contains(id)));
            let Some((node, victims)) = found else {
                if matches!(destination, Destination::Anywhere) {
                    hopeless.add(vm);
                }
                continue;
            };
            if victims.is_empty() {
                commands.push(change(vm, VmChange::Place { node }));
                view.put(node, scheduling::placed_whole(vm));
                continue;
            }
            // The VM may have been stopped or removed meanwhile. No other VM has to leave for it then.
            if newest(vm.id).is_none_or(|now| !Arc::ptr_eq(&now, vm)) {
                continue;
            }
            let preemption = &vm.spec.placement.preemption;
            for id in victims {
                // VMs that follow see this victim as gone, and need not stop it again.
                view.take(node, id);
                let victim = newest(id).filter(|vm| vm.node == node && vm.upkeep.leaving.is_none());
                commands.extend(victim.map(|victim| {
                    let grace_ms = preemption.grace_ms_for(victim.spec.stop_grace_ms);
                    change(&victim, VmChange::Evict { why: Departure::Preempted, grace_ms })
                }));
            }
            view.put(node, scheduling::placed_whole(vm));
            hopeless.clear();
        }
        commands
    }
}

/// The nodes for the VMs that are leaving drained nodes.
type Targets = BTreeMap<VmId, NodeId>;

/// Evicts the VMs of drained nodes that have a target, a few at a time.
fn drains(state: &State) -> (Vec<Command>, Targets) {
    let (mut commands, mut targets) = (Vec::new(), Targets::new());
    let nodes: BTreeSet<NodeId> = drained(state).collect();
    if nodes.is_empty() {
        return (commands, targets);
    }
    let mut leaving: BTreeMap<NodeId, usize> = BTreeMap::new();
    let (mut drain, vms) = Drain::of(state, &nodes);
    for vm in vms {
        let Some(offer) = state.node(vm.node).map(|node| &node.offer) else { continue };
        let under_way = leaving.entry(vm.node).or_default();
        if vm.upkeep.leaving.is_some() {
            *under_way += usize::from(!vm.is_released());
            targets.extend(drain.target(vm).ok().map(|node| (vm.id, node)));
        } else if offer.status == NodeStatus::Up && *under_way < LEAVING_MAX && drain.target(vm).is_ok() {
            *under_way += 1;
            let own = vm.spec.stop_grace_ms.filter(|_| offer.drain_grace_is_default);
            let grace_ms = own.or(offer.drain_grace_ms).unwrap_or_default();
            commands.push(change(vm, VmChange::Evict { why: Departure::Drained, grace_ms }));
        }
    }
    (commands, targets)
}

/// Restarts VMs that have ended or are unhealthy, if their policy asks for it and the pause is over.
fn restarts(state: &State, memory: &mut Memory, now_ms: u64) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut ended = BTreeMap::new();
    let due = |vm: &VmRecord| (vm.restarts_by_itself() && vm.unlisted_since == 0) || vm.restarts_for_health();
    for vm in state.vms().filter(|vm| due(vm)) {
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
        let round = Round::of(&consensus.replica().state(), &mut memory, now_ms);
        let mut commands = round.commands(|id| consensus.replica().state().vm(id).cloned());
        commands.extend(consensus.replica().state().storage_upkeep(consensus.clock().now_ms()));
        commands
    };
    lead(&consensus, work, &stop).await;
}

#[cfg(test)]
#[path = "upkeep_test.rs"]
mod tests;
