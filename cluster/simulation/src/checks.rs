//! The invariants that are checked after each step, and the state that the cluster must reach after the last
//! fault.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLockReadGuard};

use blixard_agent_api::VmPlan;
use blixard_api::placement::RestartWhen;
use blixard_api::vm::{Desired, Phase};
use blixard_api::{DEFAULT_PROJECT, VmId, VolumeId};
use blixard_node::scheduler::{Decision, place};
use blixard_node::state::{NodeId, NodeStatus, State, VmRecord, invariants, scheduling};
use blixard_vmm_api::ExitReason;

use crate::plans;
use crate::world::World;

/// Number of revisions whose states are remembered for comparison.
const REMEMBERED: usize = 256;

/// What is remembered between checks.
#[derive(Default)]
pub struct Checks {
    /// States by revision, each with a node that had it.
    states: BTreeMap<u64, (NodeId, State)>,
    /// The revision of each run of a node at its last check.
    looked: BTreeMap<(NodeId, u64), u64>,
    /// Named volumes, each with a revision at which it was there.
    volumes: BTreeMap<VolumeId, u64>,
}

impl Checks {
    /// Checks the states of all nodes.
    pub fn look(&mut self, world: &World) {
        deleted_volumes(world);
        for (node, place) in &world.places {
            let Some(running) = &place.node else { continue };
            let looked = self.looked.entry((*node, place.runs)).or_default();
            let state = running.member.consensus.replica().state();
            let revision = state.revision();
            if revision == *looked {
                continue;
            }
            if revision < *looked {
                world.trace.wrong(format_args!("{node} goes back to revision {revision}"));
            }
            *looked = revision;
            self.lost_volumes(world, *node, &state);
            match self.states.get(&revision) {
                Some((other, theirs)) if *theirs != *state => {
                    world.trace.wrong(format_args!("{node} and {other} differ at revision {revision}"));
                }
                // An equal state was checked before.
                Some(_) => {}
                None => {
                    for broken in invariants::broken(&state) {
                        world.trace.wrong(format_args!(
                            "invariant broken on {node} at revision {revision}: {broken}"
                        ));
                    }
                    over_capacity(world, *node, &state);
                    self.states.insert(revision, (*node, state.clone()));
                    while self.states.len() > REMEMBERED {
                        self.states.pop_first();
                    }
                }
            }
        }
    }

    /// Checks that the state loses no named volume that no client has deleted.
    fn lost_volumes(&mut self, world: &World, on: NodeId, state: &State) {
        let revision = state.revision();
        for volume in state.volumes_of(DEFAULT_PROJECT, None) {
            self.volumes.entry(volume.id).or_insert(revision);
        }
        let is_there = |id| state.volume(id).is_some_and(|volume| volume.removed_since == 0);
        let mut known = self.volumes.iter().filter(|(_, since)| **since <= revision);
        if let Some((id, _)) =
            known.find(|(id, _)| !is_there(**id) && !world.census.is_unwanted(id.untyped()))
        {
            world.trace.wrong(format_args!(
                "{on} has no volume {id} at revision {revision}, and no client deleted it"
            ));
        }
    }
}

/// Checks that the state does not still want a VM whose volume was deleted. Uses the newest state, once that
/// is as new as the plan that ordered the deletion. The census checks that a client asked for the deletion.
fn deleted_volumes(world: &World) {
    let members = world.running.all();
    let newest = members.iter().max_by_key(|member| member.consensus.replica().state().revision());
    let Some(newest) = newest else { return };
    let state = newest.consensus.replica().state();
    let Some(cluster) = state.cluster() else { return };
    world.census.judge_deleted(|deleted| {
        // After a loss of its node's state, a host has a new node.
        let on_host = world.places.iter().filter(|(_, place)| place.machine.host.node == deleted.node);
        let node = on_host.map(|(node, _)| *node).max().unwrap_or(deleted.node);
        let own = state.node(node).map_or(0, |node| node.plan_base);
        let known = cluster.plan_base.max(own).saturating_add(state.revision()) >= deleted.generation;
        if known && state.vm(deleted.vm).is_some_and(|vm| vm.desired != Desired::Gone) {
            world.trace.wrong(format_args!("volume deleted, but its VM was not removed: {deleted:?}"));
        }
        !known
    });
}

/// Checks that VMs never take more than a node has. Simulated hosts do not shrink.
fn over_capacity(world: &World, on: NodeId, state: &State) {
    for node in state.view().nodes() {
        let Some(room) = node.info.room else { continue };
        // During an upgrade the scheduler holds memory for a suspended fork until its host has saved it.
        let is_suspended = |vm: &&Arc<VmRecord>| {
            vm.node == node.info.id && vm.fork.is_some() && vm.start == 0 && !vm.upkeep.needs_only_disk
        };
        let mut used = node.used;
        for held in state.vms().filter(is_suspended).filter_map(|vm| scheduling::placed(vm)) {
            used.cpu_milli -= held.size.cpu_milli;
            used.memory_mib -= held.size.memory_mib;
        }
        if used.cpu_milli > room.cpu_milli
            || used.memory_mib > room.memory_mib
            || used.disk_mib > room.disk_mib
        {
            let (id, revision) = (node.info.id, state.revision());
            let vm = |vm: &VmRecord| {
                let (phase, health) = (vm.observed.phase, vm.observed.health.as_ref().map(|h| h.state));
                let (desired, leaving) = (vm.desired, vm.upkeep.leaving);
                let (start, memory, off_plan) = (vm.start, vm.spec.memory_mib, vm.unlisted_since);
                format!(
                    "{}: {memory} MiB, start {start}, {desired:?}, {phase:?}, {health:?}, {leaving:?}, off {off_plan}",
                    vm.id
                )
            };
            let vms: Vec<String> = state.vms().filter(|vm| vm.node == id).map(|record| vm(record)).collect();
            world.trace.wrong(format_args!(
                "on {on} at revision {revision} node {id} has {room:?}, taken: {used:?} by {vms:?}"
            ));
        }
    }
}

/// Whether a VM has left its node, or never had one, and no node can take it, not even by preemption. A
/// parked VM with a disk can use only its own node.
fn waits_for_room(state: &State, vm: &VmRecord) -> bool {
    if vm.is_parked() && vm.has_volume {
        return vm.is_released() && scheduling::refuses_again(state.view(), vm).is_some();
    }
    vm.is_released() && matches!(place(state.view(), &scheduling::request(vm)), Decision::Refused(_))
}

/// Whether a fork is as it must be if its host went down before the cluster saw it run: it has failed in its
/// newest start, it stays in its first placement, and its host has its disk. A user can then start it again.
fn waits_for_user(world: &World, vm: &VmRecord) -> bool {
    let failed = vm.observed.phase == Phase::Failed && vm.observed.start == vm.start;
    let is_first = vm.fork.is_some_and(|fork| fork.epoch == vm.epoch);
    let stays = is_first && vm.unlisted_since == 0 && vm.upkeep.leaving.is_none();
    let has_disk = world.places.get(&vm.node).is_some_and(|place| {
        let host = &place.machine.host;
        host.known().contains(&vm.id) && host.volumes().contains(&vm.id)
    });
    failed && stays && vm.has_volume && has_disk
}

/// The first difference from the desired state of the cluster, or `None`.
pub fn missing(world: &World) -> Option<String> {
    let mut states: Vec<(NodeId, RwLockReadGuard<'_, State>)> = Vec::new();
    let mut leaders = std::collections::BTreeSet::new();
    for (node, place) in world.places.iter().filter(|(_, place)| !place.removed) {
        let Some(running) = &place.node else { return Some(format!("{node} does not run")) };
        states.push((*node, running.member.consensus.replica().state()));
        leaders.insert(running.member.consensus.leader_id());
    }
    if leaders.len() != 1 || leaders.contains(&None) {
        return Some(format!("not all know the same leader: {leaders:?}"));
    }
    let (_, state) = states.first()?;
    if let Some((node, other)) = states.iter().find(|(_, other)| **other != **state) {
        return Some(format!(
            "{node} is at revision {}, another one at {}",
            other.revision(),
            state.revision()
        ));
    }
    let electorate = world.running.all().first().map(|member| member.consensus.electorate());
    let electorate = electorate.unwrap_or_default();
    let [voters] = electorate.sets.as_slice() else {
        return Some(format!("the set of voters is being changed: {:?}", electorate.sets));
    };
    let wanted = if states.len().is_multiple_of(2) { states.len() - 1 } else { states.len() }.min(5);
    if voters.len() != wanted {
        return Some(format!("{voters:?} vote, {wanted} should"));
    }
    for node in state.nodes() {
        if node.offer.status != NodeStatus::Up || !node.offer.leased || node.offer.agent.is_some() {
            return Some(format!("{} offers {:?}", node.id, node.offer));
        }
    }
    if let Some(record) = state.unfinished_moves().next() {
        return Some(format!("a move does not end: {record:?}"));
    }
    let mut wanted: BTreeMap<NodeId, Vec<(VmId, u64)>> = BTreeMap::new();
    for vm in state.vms() {
        let phase = vm.observed.phase;
        let fits = match vm.desired {
            Desired::Running => {
                let ended = vm.has_ended() && !vm.restarts_by_itself();
                if ended && vm.observed.interrupted {
                    if vm.never_forked() && !waits_for_user(world, vm) {
                        return Some(format!("a fork does not wait with its disk for a start: {vm:?}"));
                    }
                    if !vm.never_forked() && vm.spec.restart.when != RestartWhen::Never {
                        return Some(format!(
                            "{} ran until its host went down, and does not run again",
                            vm.id
                        ));
                    }
                }
                if ended && vm.observed.exit == Some(ExitReason::Reset) {
                    return Some(format!("{} has rebooted, and does not run again", vm.id));
                }
                if !ended && !waits_for_room(state, vm) {
                    wanted.entry(vm.node).or_default().push((vm.id, vm.epoch));
                }
                ended
                    || waits_for_room(state, vm)
                    || (phase == Phase::Running
                        && vm.upkeep.leaving.is_none()
                        && vm.observed.start == vm.start)
            }
            Desired::Stopped => vm.has_ended(),
            Desired::Gone | Desired::Unknown(_) => false,
        };
        if !fits {
            let (desired, leaving) = (vm.desired, vm.upkeep.leaving);
            return Some(format!(
                "{} should be {desired:?} on {} and is {phase:?}, {leaving:?}",
                vm.id, vm.node
            ));
        }
    }
    for (node, place) in world.places.iter().filter(|(_, place)| !place.removed) {
        let runs = place.machine.host.running();
        let shall = wanted.remove(node).unwrap_or_default();
        if runs != shall {
            return Some(format!("{node} runs {runs:?}, it should run {shall:?}"));
        }
        if let Some(id) = place.machine.host.arriving().first() {
            return Some(format!("{node} still has what it has received for the move {id}"));
        }
        let listed = |id: &VmId| state.vm(*id).is_some_and(|vm| vm.node == *node);
        if let Some(left) = place.machine.host.known().iter().find(|id| !listed(id)) {
            return Some(format!("{node} still has {left}"));
        }
        let mut volumes = state.volumes_on(*node).filter(|volume| volume.removed_since == 0);
        if let Some(volume) = volumes.find(|v| !v.exists || !place.machine.host.has_volume(v.id.untyped())) {
            return Some(format!("{node} does not have the volume {volume:?}"));
        }
    }
    let members = world.places.values().filter(|place| !place.removed);
    let vms: Vec<VmPlan> = members.flat_map(|place| place.machine.host.plan().vms).collect();
    plans::shared(vms.iter())
}
