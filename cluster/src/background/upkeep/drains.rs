//! Carries out the plans of drains, a few VMs at a time.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::SERVICE;
use blixard_api::vm::{Desired, Phase};
use blixard_api::{ProjectStr, VmId};

use super::{Memory, move_id};
use crate::drain::{Drain, Planned, Way, drained};
use crate::state::moves::{Group, MoveCause, MoveCommand, MoveFailure, MoveMethod, MovePhase, NewMove};
use crate::state::{Command, NodeId, NodeOffer, State, VmRecord};

/// Most moves from a drained node at the same time. More would only share the same link.
const MOVING_MAX: usize = 2;
/// A VM that is starting can move live once it runs. After this time it is restarted instead.
const STARTING_MS_MAX: u64 = 300_000;

/// The commands for drained nodes.
pub(super) fn drains(state: &State, memory: &mut Memory, now_ms: u64) -> Vec<Command> {
    let nodes: BTreeSet<NodeId> = drained(state).collect();
    let starting = nodes.iter().flat_map(|node| state.vms_on(*node)).filter(|vm| is_starting(vm));
    memory.starting.see(starting.map(|vm| vm.id), now_ms);
    let mut commands = unwanted_moves(state, &nodes);
    if nodes.is_empty() {
        return commands;
    }
    let (mut drain, vms) = Drain::of(state, &nodes, BTreeSet::new());
    drain.overdue = memory.starting.older_than(STARTING_MS_MAX);
    let mut moves = Moves::of(state, memory);
    for vm in vms {
        if moves.has_turn(vm.node) {
            commands.extend(drain.vm(vm).ok().and_then(|way| moves.begin(&way)));
        }
    }
    for node in nodes {
        for volume in drain.volumes(node) {
            if moves.has_turn(node) {
                commands.extend(drain.volume(volume, node).ok().and_then(|way| moves.begin(&way)));
            }
        }
    }
    commands
}

fn is_starting(vm: &VmRecord) -> bool {
    vm.desired == Desired::Running
        && matches!(vm.observed.phase, Phase::Pending | Phase::Preparing | Phase::Starting)
}

/// The time that a guest has to shut down for this drain.
fn grace_ms(offer: &NodeOffer, vm: &VmRecord) -> u64 {
    let own = vm.spec.stop_grace_ms.filter(|_| offer.drain_grace_is_default);
    own.or(offer.drain_grace_ms).unwrap_or_default()
}

/// Ends the moves to drained nodes, and those of drains that have been ended.
fn unwanted_moves(state: &State, drained: &BTreeSet<NodeId>) -> Vec<Command> {
    let unwanted = state.unfinished_moves().filter(|it| it.is_before_handover()).filter_map(|record| {
        let (kind, reason) = if record.cause == MoveCause::Drain && !drained.contains(&record.from) {
            (MoveFailure::Cancelled, "the drain was ended")
        } else if drained.contains(&record.to) {
            (MoveFailure::Changed, "the target is being drained")
        } else {
            return None;
        };
        Some(MoveCommand::Fail { id: record.id, reason: reason.into(), kind }.into())
    });
    unwanted.collect()
}

/// A set of VMs that do the same work, so that a restart of one leaves the others to do it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Peers<'a> {
    Service(VmId),
    Replicas { project: &'a ProjectStr, application: &'a str, service: &'a str },
}

fn peers<'a>(state: &'a State, group: &Group) -> Vec<Peers<'a>> {
    let mut all = Vec::new();
    let vms = group.vms.iter().filter_map(|id| state.vm(*id)).filter(|vm| vm.desired == Desired::Running);
    for vm in vms.filter(|_| group.method == MoveMethod::Restart) {
        all.extend(state.services_of(vm).iter().map(|service| Peers::Service(service.id)));
        let labels = vm.spec.labels.get(APP_LABEL).zip(vm.spec.labels.get(SERVICE));
        all.extend(labels.map(|(application, service)| Peers::Replicas {
            project: &vm.project,
            application,
            service,
        }));
    }
    all
}

/// The moves that are under way, including those that this round begins.
struct Moves<'a> {
    state: &'a State,
    memory: &'a Memory,
    by_source: BTreeMap<NodeId, usize>,
    begun: BTreeSet<VmId>,
    restarting: BTreeSet<Peers<'a>>,
}

impl<'a> Moves<'a> {
    fn of(state: &'a State, memory: &'a Memory) -> Self {
        let mut moves = Self {
            state,
            memory,
            by_source: BTreeMap::new(),
            begun: BTreeSet::new(),
            restarting: BTreeSet::new(),
        };
        for record in state.unfinished_moves().filter(|it| it.phase != MovePhase::Cleaning) {
            *moves.by_source.entry(record.from).or_default() += 1;
            moves.restarting.extend(peers(state, &record.group));
        }
        moves
    }

    fn has_turn(&self, node: NodeId) -> bool {
        self.by_source.get(&node).is_none_or(|count| *count < MOVING_MAX)
    }

    fn begin(&mut self, way: &Way) -> Option<Command> {
        let Way::Moves(planned) = way else { return None };
        let Planned { subject, group, to, force_restart, retry } = planned.as_ref();
        let (state, peers) = (self.state, peers(self.state, group));
        let pauses = retry.as_ref().is_some_and(|it| self.memory.failed.age_ms(it.after) < it.pause_ms);
        if pauses || peers.iter().any(|it| self.restarting.contains(it)) || self.begun.contains(&subject.id())
        {
            return None;
        }
        let vms = || group.vms.iter().filter_map(|id| state.vm(*id));
        let volume = || group.volumes.first().and_then(|id| state.volume(*id)).map(|it| &it.project);
        let project = vms().next().map(|vm| &vm.project).or_else(volume)?;
        let offer = &state.node(group.node)?.offer;
        let new = NewMove {
            may_restart: group.method == MoveMethod::Restart,
            force_restart: *force_restart,
            grace_ms: vms().filter(|vm| !vm.has_ended()).map(|vm| grace_ms(offer, vm)).max(),
            cause: MoveCause::Drain,
            with: group.tied.clone(),
            ..NewMove::new(move_id(state, subject.id(), self.memory.unix_ms), project, *subject, *to)
        };
        // The plan counts on room that other moves have yet to free. A refusal would be a log entry.
        state.check_move(&new).ok()?;
        self.begun.insert(subject.id());
        self.restarting.extend(peers);
        *self.by_source.entry(group.node).or_default() += 1;
        Some(MoveCommand::Begin(new).into())
    }
}
