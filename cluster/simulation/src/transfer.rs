//! Scenario: leadership is transferred to a voter that the leader cannot reach until the next election. The
//! third voter or the leader itself is elected instead, and hands over in turn.

use std::time::Duration;

use crate::run::scene;
use crate::world::World;

/// Longest time for the request: the election of another voter, and one more.
const TIME: Duration = Duration::from_secs(5);

/// Runs the scenario. Returns whether there were two elections. There is only one if the wanted voter wins at
/// once.
///
/// # Errors
/// What went wrong.
pub fn run(seed: u64) -> Result<bool, String> {
    scene(seed, 3, async |world| transfer(world).await)
}

async fn transfer(world: &World) -> Result<bool, String> {
    let some = world.some().ok_or("no node runs")?.consensus;
    let leads = some.leader_id().ok_or("there is no leader")?;
    let mut others = world.places.keys().copied().filter(|node| *node != leads);
    let (to, third) = others.next().zip(others.next()).ok_or("there are no two others")?;
    let third = world.running.get(third).ok_or("a node does not run")?.consensus;
    let term = third.numbers().term;
    world.network.cut(leads, to, true);
    let repair = async {
        while third.numbers().term == term || third.leader_id().is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        world.network.cut(leads, to, false);
    };
    let (transferred, _) = tokio::join!(third.transfer(to, TIME), tokio::time::timeout(TIME, repair));
    transferred.map_err(|reason| format!("not handed over: {reason}"))?;
    if third.leader_id() != Some(to) {
        return Err("another node leads".into());
    }
    Ok(third.numbers().term > term + 1)
}
