//! Scenario: the only voter dies while it makes two other nodes voters. Once it is back and all three vote,
//! it dies for good, and the two others must continue.

use std::time::Duration;

use blixard_node::state::NodeId;
use tokio::time::Instant;

use crate::run::scene;
use crate::world::{World, image};

/// Longest wait for anything.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// How often to check whether the leader is changing the set of voters.
const LOOK: Duration = Duration::from_millis(1);
/// Time in which a disk flushes an entry, or a node that starts reads its log.
const STORE: Duration = Duration::from_millis(50);

/// Runs the scenario. Returns whether the first voter came back with the change unfinished.
///
/// # Errors
/// What went wrong.
pub fn run(seed: u64) -> Result<bool, String> {
    scene(seed, 1, async |world| change(world).await)
}

/// Kills the leader between the two entries of the change, and starts it again. Returns whether its log
/// then ends with the first entry, which names both sets of voters.
async fn interrupt(world: &mut World, leader: NodeId, others: [NodeId; 2]) -> Result<bool, String> {
    let changes = |world: &World| {
        world.running.get(leader).is_some_and(|member| member.consensus.electorate().sets.len() > 1)
    };
    let cut = |world: &World, cut| others.iter().for_each(|other| world.network.cut(*other, leader, cut));
    let until = Instant::now() + WAIT_MAX;
    while !changes(world) {
        if Instant::now() > until {
            return Err("no leader changes the set of voters".into());
        }
        tokio::time::sleep(LOOK).await;
    }
    // A leader that dies at once has not stored the first entry, and begins the change again. So it gets
    // time to store it. Meanwhile it hears no confirmation, and cannot write the second entry.
    cut(world, true);
    tokio::time::sleep(STORE).await;
    world.kill(leader, false, Duration::from_secs(3600));
    tokio::time::sleep(STORE).await;
    world.start(leader, false).await;
    tokio::time::sleep(STORE).await;
    let unfinished = changes(world);
    cut(world, false);
    Ok(unfinished)
}

async fn change(world: &mut World) -> Result<bool, String> {
    let first = *world.places.keys().next().ok_or("there is no node")?;
    let others = [world.join().await?, world.join().await?];
    let unfinished = interrupt(world, first, others).await?;
    let until = Instant::now() + WAIT_MAX;
    loop {
        world.supervise().await;
        let all = world.running.all();
        if all.len() == 3 && all.iter().all(|member| member.consensus.standing().0.len() == 3) {
            break;
        }
        if Instant::now() > until {
            return Err("not all three vote".into());
        }
        tokio::time::sleep(LOOK * 50).await;
    }
    // Leave time for everything that is still in progress.
    tokio::time::sleep(WAIT_MAX).await;
    world.kill(first, true, Duration::from_secs(3600));
    let until = Instant::now() + WAIT_MAX;
    while !matches!(tokio::time::timeout_at(until, world.propose(image("last", 4))).await, Ok(Ok(_))) {
        if Instant::now() >= until {
            return Err("two of three voters cannot continue".into());
        }
        tokio::time::sleep(LOOK * 50).await;
    }
    Ok(unfinished)
}
