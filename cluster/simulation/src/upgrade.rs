//! Scenarios: a cluster of an older level gets today's program, and nodes crash while it is converted.

use std::time::Duration;

use blixard_api::placement::OnNodeLoss;
use blixard_node::raft::upgrade::RAISE_AFTER;
use blixard_node::state::upgrade::{SHARED_LEVEL, handover, is_old};
use blixard_node::state::{NodeId, RecordKey, Resource, State, feature_level};
use tokio::time::{Instant, sleep};

use crate::checks::{Checks, missing};
use crate::run::scene_at_level;
use crate::takeover::occupied;
use crate::world::{World, image};

/// Longest wait for anything.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Time between two looks for the step.
const LOOK: Duration = Duration::from_millis(1);
/// Images of the old cluster, so that the leader sends its records in several rounds.
const IMAGES: u64 = 70;

/// How far the first node has come when the crash happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// It has opened its old state.
    Started,
    /// It knows a leader.
    Elected,
    /// It has applied the beginning of the hand-over.
    Begun,
    /// It has applied some records.
    Sending,
    /// It has replaced its state in memory.
    Replaced,
    /// It has stored that state.
    Stored,
}

/// Which nodes crash, and lose what their disks have not flushed.
#[derive(Debug, Clone, Copy)]
pub enum Victim {
    /// The leader, or any node if there is none.
    Leader,
    /// Another node.
    Follower,
    /// All nodes.
    All,
}

/// Converts a cluster of level 17 whose stored states end at different entries.
///
/// # Errors
/// What went wrong.
pub fn convert(seed: u64, step: Step, victim: Victim) -> Result<(), String> {
    scene_at_level(seed, 3, SHARED_LEVEL - 1, async |world| {
        let host = run_vms(world, seed.is_multiple_of(2)).await?;
        let nodes: Vec<NodeId> = world.places.keys().copied().collect();
        let before = state(world)?;
        // The last node's log lacks these entries, and the others' stored states lack the newest.
        nodes.last().into_iter().for_each(|last| crash(world, *last));
        for number in 0..IMAGES {
            put_image(world, number).await?;
        }
        nodes.iter().for_each(|node| crash(world, *node));
        world.has_old_program = false;
        for node in &nodes {
            world.start(*node, false).await;
        }

        let deadline = Instant::now() + WAIT_MAX;
        while reached(world) < Some(step) {
            (Instant::now() < deadline).ok_or("the step is not reached")?;
            sleep(LOOK).await;
        }
        let leader = world.running.all().iter().find_map(|it| it.consensus.leader_id()).unwrap_or(host);
        let dies = |node: &&NodeId| match victim {
            Victim::Leader => **node == leader,
            Victim::Follower => Some(*node) == nodes.iter().find(|other| **other != leader),
            Victim::All => true,
        };
        nodes.iter().filter(dies).for_each(|node| crash(world, *node));

        let after = settle(world).await?;
        let lacks = (0..IMAGES).find(|number| !after.images().any(|it| it.name == format!("image-{number}")));
        lacks.map_or(Ok(()), |number| Err(format!("the image {number} is lost")))?;
        check_vms(world, &before, &after)
    })
}

/// Lets a cluster of the last release's level run. Returns when the leader has raised its level.
///
/// # Errors
/// What went wrong.
pub fn raise(seed: u64) -> Result<Duration, String> {
    scene_at_level(seed, 3, SHARED_LEVEL, async |world| {
        let begin = Instant::now();
        run_vms(world, false).await?;
        let before = state(world)?;
        while state(world)?.feature_level() == SHARED_LEVEL {
            (begin.elapsed() < RAISE_AFTER + WAIT_MAX).ok_or("the level is not raised")?;
            sleep(Duration::from_secs(1)).await;
        }
        let raised = begin.elapsed();
        let after = settle(world).await?;
        check_vms(world, &before, &after).map(|()| raised)
    })
}

/// Starts VMs that do not end by themselves, and waits until the nodes have stored them. Returns their node.
async fn run_vms(world: &World, on_leader: bool) -> Result<NodeId, String> {
    world.places.values().for_each(|place| place.machine.host.calm());
    let host = occupied(world, on_leader).await?;
    sleep(Duration::from_secs(2)).await;
    Ok(host)
}

fn state(world: &World) -> Result<State, String> {
    Ok(world.some().ok_or("no node runs")?.consensus.replica().state().clone())
}

/// Repeats the proposal while a new leader is elected.
async fn put_image(world: &World, number: u64) -> Result<(), String> {
    let deadline = Instant::now() + WAIT_MAX;
    while let Err(error) = world.propose(image(&format!("image-{number}"), number + 10)).await {
        (Instant::now() < deadline).ok_or(error)?;
        sleep(LOOK * 100).await;
    }
    Ok(())
}

fn crash(world: &mut World, node: NodeId) {
    world.kill(node, false, Duration::from_secs(1));
    world.places.get(&node).into_iter().for_each(|place| place.machine.disk.lose_power());
}

fn reached(world: &World) -> Option<Step> {
    let steps = world.running.all().into_iter().map(|member| {
        let (knows_leader, replica) = (member.consensus.leader_id().is_some(), member.consensus.replica());
        let state = replica.state();
        if !is_old(&state) {
            // The end of the hand-over is the newest change of the cluster's settings.
            if replica.stored() >= state.version(&Resource::Cluster) { Step::Stored } else { Step::Replaced }
        } else if !handover::is_under_way(&state) {
            if knows_leader { Step::Elected } else { Step::Started }
        } else if matches!(state.keys().last(), Some(RecordKey::Handed(_))) {
            Step::Sending
        } else {
            Step::Begun
        }
    });
    steps.max()
}

/// Waits until all nodes have one state of today's level, and all VMs run. Returns that state.
async fn settle(world: &mut World) -> Result<State, String> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        sleep(LOOK * 100).await;
        world.supervise().await;
        let is_raised = |state: &State| state.feature_level() == feature_level();
        let missing = missing(world).or(state(world).ok().filter(is_raised).is_none().then(|| "old".into()));
        let Some(missing) = missing else { break };
        (Instant::now() < deadline).ok_or(missing)?;
    }
    Checks::default().look(world);
    state(world)
}

fn check_vms(world: &World, before: &State, after: &State) -> Result<(), String> {
    before.vms().try_for_each(|old| {
        let new = after.vm(old.id).ok_or_else(|| format!("{} is lost", old.name))?;
        let found = (new.node, new.start, world.census.boots(old.id), new.spec.placement.on_node_loss);
        let is_right = found == (old.node, old.start, 1, OnNodeLoss::Wait);
        is_right.ok_or_else(|| format!("{} has the node, start, boots and policy {found:?}", old.name))
    })
}
