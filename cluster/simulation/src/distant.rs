//! Scenario: the voters are in different sites, with round trips of 100 ms.

use std::time::Duration;

use crate::run::scene;
use crate::world::{World, image};

/// Runs the scenario. Returns the number of elections during a minute of writes and reads.
///
/// # Errors
/// A write or a read has failed.
pub fn run(seed: u64) -> Result<u64, String> {
    scene(seed, 3, async |world| use_for_a_minute(world).await)
}

async fn use_for_a_minute(world: &World) -> Result<u64, String> {
    let term = || world.running.all().iter().map(|member| member.consensus.numbers().term).max();
    let before = term();
    world.network.move_apart(50);
    for number in 1..=30 {
        tokio::time::sleep(Duration::from_secs(2)).await;
        world.propose(image("distant", number)).await?;
        for member in world.running.all() {
            member.consensus.linearize().await.map_err(|error| format!("a read has failed: {error}"))?;
        }
    }
    term().zip(before).map(|(after, before)| after - before).ok_or_else(|| "no node runs".into())
}
