//! The last phase of a run: as many voters as the cluster can lose stay dead. The others must accept writes,
//! keep their own VMs running, and take over the VMs of the dead nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::vm::Desired;
use blixard_node::scheduler::find;
use blixard_node::state::{LEASE_MS, NodeId, Refusal, State, VmRecord, scheduling};
use tokio::time::Instant;

use crate::dice::Dice;
use crate::world::{World, image};

/// Longest time until the others accept a write, and then until the VMs run.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// After this time all voters have heard all nodes. Nodes that are missing since an outage get minutes.
const HEARD_AFTER: Duration = Duration::from_secs(3);
/// Time between two checks.
const LOOK: Duration = Duration::from_millis(100);
/// After this time a host that got no new lease has frozen its VMs, even if its clock is slow.
const FROZEN_AFTER: Duration = Duration::from_millis(LEASE_MS + 250);

/// Kills as many voters for good as the cluster can lose, and checks that the others continue. The cluster
/// must be in its desired state.
pub async fn lose(world: &mut World, dice: &mut Dice) {
    tokio::time::sleep(HEARD_AFTER).await;
    let Some(some) = world.some() else { return world.trace.wrong("no node runs") };
    let mut voters: Vec<NodeId> = some.consensus.standing().0.into_iter().collect();
    let mut dead = BTreeSet::new();
    for _ in 0..voters.len().saturating_sub(1) / 2 {
        let Some(dies) = dice.pick(&voters) else { return };
        voters.retain(|voter| *voter != dies);
        dead.insert(dies);
        world.kill(dies, dice.chance(500), Duration::from_secs(3600));
    }
    let killed = Instant::now();
    let until = killed + WAIT_MAX;
    while !matches!(tokio::time::timeout_at(until, world.propose(image("last", 4))).await, Ok(Ok(_))) {
        if Instant::now() >= until {
            return world.trace.wrong(format_args!("{voters:?}, a majority of the voters, cannot continue"));
        }
        tokio::time::sleep(LOOK).await;
    }
    if dead.is_empty() {
        return;
    }
    // Before that, VMs may still run under a lease that the dead voters helped to give.
    tokio::time::sleep_until(killed + FROZEN_AFTER).await;
    let until = Instant::now() + WAIT_MAX;
    while world.trace.found().is_none() {
        let Some(missing) = missing(world, &dead) else { return };
        if Instant::now() >= until {
            return world.trace.wrong(format_args!("while {dead:?} are dead, {missing}"));
        }
        tokio::time::sleep(LOOK).await;
        world.supervise().await;
    }
}

/// The first VM that is frozen or does not run although it should, or `None`.
fn missing(world: &World, dead: &BTreeSet<NodeId>) -> Option<String> {
    let Some(some) = world.some() else { return Some("no node runs".into()) };
    let state = some.consensus.replica().state();
    for vm in state.vms() {
        let (id, node) = (vm.id, vm.node);
        if dead.contains(&node) {
            if must_move(&state, vm) {
                return Some(format!("{id} stays on {node}, although another node has room for it"));
            }
            continue;
        }
        let Some(place) = world.places.get(&node) else { continue };
        let host = &place.machine.host;
        if host.is_frozen(id) {
            return Some(format!("{id} is frozen on {node}"));
        }
        // A VM that leaves its node may have made room for one of a dead node.
        let shall_run = vm.desired == Desired::Running && !vm.has_ended() && vm.upkeep.leaving.is_none();
        if shall_run && !host.running().contains(&(id, vm.epoch)) {
            return Some(format!("{id} does not run on {node}: it is {:?}", vm.observed.phase));
        }
    }
    None
}

/// Whether the cluster promises to start this VM of a dead node elsewhere without an operator.
fn must_move(state: &State, vm: &VmRecord) -> bool {
    let Some(node) = state.node(vm.node) else { return false };
    // Each earlier declaration of a node as down counts here, however old it is. Waiting until it no longer
    // counts for the cluster would take a minute.
    let down = state.check_down(node.id, node.offer.suspicion, 0, u64::MAX);
    let too_many = matches!(down, Err(Refusal::TooManyDown { .. }));
    if too_many || !node.offer.leased || !vm.can_be_moved() || vm.may_run_on() {
        return false;
    }
    // The scheduler finds no other node for a VM with named volumes. The dead node itself is possible until
    // it is suspected, which only makes the caller wait.
    let mut view = state.view().clone();
    view.take(vm.node, vm.id);
    find(&view, &scheduling::request(vm)).is_some()
}
