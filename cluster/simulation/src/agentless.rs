//! Scenarios: the agent of a host does not work, while its node does. There are no other faults.

use std::time::Duration;

use blixard_agent_api::ProblemKind;
use blixard_node::state::NodeId;
use tokio::time::Instant;

use crate::run::scene;
use crate::takeover::{VMS, create, occupied, running};
use crate::world::{World, image};

/// Time between two checks.
const LOOK: Duration = Duration::from_millis(100);

/// The agent dies and does not come back. Returns how long its VMs kept running, and after which time all of
/// them ran elsewhere.
///
/// # Errors
/// What went wrong, for example that the node got another VM meanwhile.
pub fn lost(seed: u64, leader: bool) -> Result<(Duration, Duration), String> {
    scene(seed, 3, async |world| {
        let node = occupied(world, leader).await?;
        host(world, node)?.end_agent();
        let begin = Instant::now();
        while unfrozen(world, node)? == VMS {
            tokio::time::sleep(LOOK).await;
            if begin.elapsed() > Duration::from_secs(20) && create(world, VMS, node).await.is_ok() {
                return Err("a node without an agent gets a VM".into());
            }
        }
        let ran_on = begin.elapsed();
        running(world, |other| other != node).await?;
        let moved = begin.elapsed();
        // The volumes stay where they are, and the node takes VMs again.
        host(world, node)?.restart_agent();
        until(Duration::from_secs(30), || create_possible(world, node)).await?;
        Ok((ran_on, moved))
    })
}

/// The agent dies, and then the process of the node, which comes back after a second. Returns whether all VMs
/// kept running for this time.
///
/// # Errors
/// What went wrong.
pub fn lost_before_the_node(seed: u64, time: Duration) -> Result<bool, String> {
    scene(seed, 3, async |world| {
        let node = occupied(world, false).await?;
        host(world, node)?.end_agent();
        world.kill(node, false, Duration::from_secs(1));
        keep_running(world, node, time).await
    })
}

/// The agent cannot store plans for this time, while new images are added. Returns whether all VMs kept
/// running.
///
/// # Errors
/// What went wrong.
pub fn full(seed: u64, time: Duration) -> Result<bool, String> {
    scene(seed, 3, async |world| {
        let node = occupied(world, false).await?;
        host(world, node)?.refuse_plans(Some(ProblemKind::Host));
        let begin = Instant::now();
        let mut number = 100;
        while begin.elapsed() < time {
            number += 1;
            world.propose(image("other", number)).await?;
            for _ in 0..10 {
                tokio::time::sleep(LOOK).await;
                if unfrozen(world, node)? != VMS {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    })
}

/// The node is cut off until its VMs run elsewhere, and its agent cannot store the plan without them. Returns
/// how many of them ran there again within this time.
///
/// # Errors
/// What went wrong, for example that a VM ran twice.
pub fn full_after_a_move(seed: u64, time: Duration) -> Result<u128, String> {
    scene(seed, 3, async |world| {
        let node = occupied(world, false).await?;
        host(world, node)?.refuse_plans(Some(ProblemKind::Host));
        let others: Vec<NodeId> = world.places.keys().copied().filter(|other| *other != node).collect();
        let cut = |world: &World, cut| {
            for other in &others {
                world.network.cut(node, *other, cut);
                world.network.cut(*other, node, cut);
            }
        };
        cut(world, true);
        running(world, |other| other != node).await?;
        cut(world, false);
        let begin = Instant::now();
        let mut most = 0;
        while begin.elapsed() < time {
            tokio::time::sleep(LOOK).await;
            most = most.max(unfrozen(world, node)?);
        }
        Ok(most)
    })
}

fn host(world: &World, node: NodeId) -> Result<&crate::host::Host, String> {
    world.places.get(&node).map(|place| place.machine.host.as_ref()).ok_or_else(|| "no such host".into())
}

/// Returns whether all VMs run on this node for the whole time.
pub(crate) async fn keep_running(world: &mut World, node: NodeId, time: Duration) -> Result<bool, String> {
    let begin = Instant::now();
    while begin.elapsed() < time {
        world.supervise().await;
        tokio::time::sleep(LOOK).await;
        if unfrozen(world, node)? != VMS {
            return Ok(false);
        }
    }
    Ok(true)
}

fn unfrozen(world: &World, node: NodeId) -> Result<u128, String> {
    u128::try_from(host(world, node)?.running().len()).map_err(|error| error.to_string())
}

fn create_possible(world: &World, node: NodeId) -> bool {
    let state = world.some().map(|member| member.consensus.replica().state().clone());
    state.is_some_and(|state| state.node(node).is_some_and(|node| node.takes_vms()))
}

async fn until(most: Duration, reached: impl Fn() -> bool) -> Result<(), String> {
    let last = Instant::now() + most;
    while !reached() {
        if Instant::now() > last {
            return Err("the expected state is not reached".into());
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}
