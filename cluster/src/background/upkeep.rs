//! The leader's own work: it places VMs that have no node, empties drained nodes, and restarts VMs that
//! have ended. Each round derives what to do from the replicated state, so a new leader continues where
//! the old one stopped. Repeating a command changes nothing, because each names the placement or start
//! that it is for.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::vm::Desired;
use tokio_util::sync::CancellationToken;

use super::lead;
use crate::raft::Consensus;
use crate::scheduler::{Request, View, find};
use crate::state::{Command, Departure, NodeId, NodeStatus, State, VmChange, VmRecord, scheduling};

/// Most VMs that leave a drained node at the same time.
const LEAVING_MAX: usize = 16;
/// Most commands of one round.
const COMMANDS_MAX: usize = 1024;
/// Most kinds of VMs without a possible node that are remembered during one round.
const HOPELESS_MAX: usize = 64;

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
        let mut others = drains(state);
        others.extend(restarts(state, memory, now_ms));
        Self { waiting: Waiting::of(state), others }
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
    vms: Vec<Arc<VmRecord>>,
    view: View,
    up: BTreeSet<NodeId>,
    /// Where few nodes keep images, the others do not report which ones they lack.
    knows_images: bool,
}

impl Waiting {
    fn of(state: &State) -> Self {
        let vms: Vec<_> = state.vms().filter(|vm| state.may_be_placed(vm)).cloned().collect();
        let view = if vms.is_empty() { View::default() } else { state.view().clone() };
        let up = state.nodes().filter(|node| node.offer.status == NodeStatus::Up).map(|node| node.id);
        Self { vms, view, up: up.collect(), knows_images: state.all_keep_images() }
    }

    /// Places the VMs: those of the highest priority first, then the oldest. Each decision takes the previous
    /// ones into account. Each command is checked again when it is applied, by the state of that moment.
    fn place(self, newest: impl Fn(VmId) -> Option<Arc<VmRecord>>) -> Vec<Command> {
        let Self { mut vms, mut view, up, knows_images } = self;
        vms.sort_by_key(|vm| (Reverse(vm.spec.placement.priority), vm.id));
        let mut commands = Vec::new();
        // Thousands of similar VMs may wait for room. Trying each of them would take long.
        let mut hopeless: Vec<&VmRecord> = Vec::new();
        for vm in &vms {
            if commands.len() >= COMMANDS_MAX {
                break;
            }
            // The VM may still count on its old node. Taking it away there makes room for others if that node
            // is up, and no longer keeps members of its groups away.
            let makes_room = up.contains(&vm.node) || !vm.spec.placement.anti_affinity.is_empty();
            if view.take(vm.node, vm.id) && makes_room {
                hopeless.clear();
            }
            if hopeless.iter().any(|other| are_alike(other, vm)) {
                continue;
            }
            let request = scheduling::request(vm);
            let image = request.image.filter(|_| knows_images);
            let Some((node, victims)) = find(&view, &Request { image, ..request }) else {
                if hopeless.len() < HOPELESS_MAX {
                    hopeless.push(vm);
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

/// Returns true if the same nodes are possible for both.
fn are_alike(a: &VmRecord, b: &VmRecord) -> bool {
    let (x, y) = (scheduling::request(a), scheduling::request(b));
    let same_place = x.placement == y.placement && x.avoid == y.avoid && x.data == y.data;
    same_place && x.size == y.size && x.project == y.project
}

/// Moves VMs away from drained nodes, a few at a time.
fn drains(state: &State) -> Vec<Command> {
    let draining: BTreeMap<NodeId, (u64, bool)> = state
        .nodes()
        .filter(|node| node.offer.status == NodeStatus::Up)
        .filter_map(|node| Some((node.id, (node.offer.drain_grace_ms?, node.offer.drain_grace_is_default))))
        .collect();
    if draining.is_empty() {
        return Vec::new();
    }
    let mut leaving: BTreeMap<NodeId, usize> = BTreeMap::new();
    let here = || state.vms().filter(|vm| draining.contains_key(&vm.node) && vm.desired != Desired::Gone);
    let unfinished = |vm: &VmRecord| vm.upkeep.leaving.is_some_and(|leaving| !leaving.released);
    for vm in here().filter(|vm| unfinished(vm)) {
        *leaving.entry(vm.node).or_default() += 1;
    }
    // The disk of a VM stays behind, and its copy could not be completed.
    let copied: BTreeSet<VmId> = draining.keys().flat_map(|node| state.copied_on(*node)).collect();
    let mut commands = Vec::new();
    for vm in here().filter(|vm| vm.can_be_moved() && !copied.contains(&vm.id)) {
        let under_way = leaving.entry(vm.node).or_default();
        if let Some((grace_ms, is_default)) = draining.get(&vm.node).filter(|_| *under_way < LEAVING_MAX) {
            *under_way += 1;
            let grace_ms = vm.spec.stop_grace_ms.filter(|_| *is_default).unwrap_or(*grace_ms);
            commands.push(change(vm, VmChange::Evict { why: Departure::Drained, grace_ms }));
        }
    }
    commands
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
                    handle_unhealthy(state, vm)
                },
            ));
        }
    }
    memory.ended = ended;
    commands
}

/// Decides what happens to an unhealthy VM: it is restarted or, if several restarts have not helped and
/// another node has room, moved.
fn handle_unhealthy(state: &State, vm: &VmRecord) -> VmChange {
    if vm.leaves_for_health() {
        let avoid = [vm.upkeep.avoid.as_slice(), &[vm.node]].concat();
        let elsewhere = Request { avoid: &avoid, ..scheduling::request(vm) };
        let mut view = state.view().clone();
        view.take(vm.node, vm.id);
        if find(&view, &elsewhere).is_some_and(|(_, victims)| victims.is_empty()) {
            return VmChange::Evict { why: Departure::Unhealthy, grace_ms: vm.spec.grace_ms(None) };
        }
    }
    VmChange::Unhealthy { start: vm.start }
}

/// Does this work while this node leads, until `stop`.
pub async fn run(consensus: Consensus, stop: CancellationToken) {
    let mut memory = Memory::default();
    let work = || {
        let now_ms = consensus.clock().monotonic_us() / 1000;
        let round = Round::of(&consensus.replica().state(), &mut memory, now_ms);
        round.commands(|id| consensus.replica().state().vm(id).cloned())
    };
    lead(&consensus, work, &stop).await;
}

#[cfg(test)]
#[path = "upkeep_test.rs"]
mod tests;
