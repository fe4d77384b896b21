//! Scenarios: a node starts with a state folder that is empty or from a backup, while its host has VMs. Their
//! volumes must stay.

use std::time::Duration;

use blixard_node::state::{Command, NodeId};
use blixard_vmm_api::VmId;
use tokio::time::Instant;

use crate::run::scene;
use crate::takeover::{VMS, create, occupied, running};
use crate::world::{World, image};

/// Longest wait for anything.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Time between two checks.
const LOOK: Duration = Duration::from_millis(50);

/// The only node starts with an empty folder and creates a new cluster. Returns how many VMs run afterwards,
/// with their volumes.
///
/// # Errors
/// What went wrong, for example that a volume is gone.
pub fn empty(seed: u64) -> Result<usize, String> {
    scene(seed, 1, async |world| {
        let volumes = fill(world).await?;
        stop(world)?.clear();
        world.begin().await?;
        tokio::time::sleep(WAIT_MAX).await;
        check(world, &volumes)?;
        Ok(host(world)?.running().len())
    })
}

/// The only node goes back to a backup from before there were VMs, and its plans become newer than the
/// earlier ones. Returns how many VMs run afterwards.
///
/// # Errors
/// What went wrong, for example that a volume is gone.
pub fn older(seed: u64) -> Result<usize, String> {
    scene(seed, 1, async |world| {
        let backup = world.places.get(&NodeId(1)).ok_or("there is no node")?.machine.disk.backup();
        let volumes = fill(world).await?;
        stop(world)?.restore(backup);
        world.start(NodeId(1), false).await;
        let consensus = world.running.get(NodeId(1)).ok_or("the node does not run")?.consensus;
        consensus.replayed().await.map_err(|error| error.to_string())?;
        let last = Instant::now() + WAIT_MAX;
        let mut number = 100;
        while !host(world)?.running().is_empty() && Instant::now() < last {
            number += 1;
            world.propose(image("other", number)).await?;
            tokio::time::sleep(LOOK).await;
        }
        check(world, &volumes)?;
        Ok(host(world)?.running().len())
    })
}

/// One of three voters goes back to a backup from before there were VMs. Returns how long it took to catch up
/// with the others. Its VMs keep running.
///
/// # Errors
/// What went wrong, for example that it does not catch up.
pub fn older_voter(seed: u64) -> Result<Duration, String> {
    scene(seed, 3, async |world| {
        let leads = world.some().and_then(|some| some.consensus.leader_id()).ok_or("there is no leader")?;
        let backups: Vec<_> =
            world.places.iter().map(|(node, place)| (*node, place.machine.disk.backup())).collect();
        let chosen = occupied(world, false).await?;
        let (_, backup) =
            backups.into_iter().find(|(node, _)| *node == chosen).ok_or("there is no backup")?;
        let newest = world.propose(image("newest", 100)).await.map(|_| world.running.get(leads));
        let newest = newest?.ok_or("the leader does not run")?.consensus.replica().state().revision();
        world.kill(chosen, false, Duration::from_secs(3600));
        let place = world.places.get(&chosen).ok_or("there is no node")?;
        place.machine.disk.restore(backup);
        world.start(chosen, false).await;
        let begin = Instant::now();
        loop {
            let known =
                world.running.get(chosen).map_or(0, |node| node.consensus.replica().state().revision());
            if known >= newest {
                break;
            }
            if begin.elapsed() > WAIT_MAX {
                return Err(format!("it has revision {known} of {newest}"));
            }
            tokio::time::sleep(LOOK).await;
        }
        running(world, |node| node == chosen).await?;
        Ok(begin.elapsed())
    })
}

/// The cluster removes a VM although no client asked for that, and its state then does not know the VM.
///
/// # Errors
/// Always, if the checks of the simulation work: the disk of that VM is gone.
pub fn unasked(seed: u64) -> Result<(), String> {
    scene(seed, 1, async |world| {
        let id = *fill(world).await?.first().ok_or("there is no volume")?;
        world.propose(Command::DeleteVm { id, force: true, if_generation: None }).await?;
        tokio::time::sleep(WAIT_MAX).await;
        Ok(())
    })
}

async fn fill(world: &World) -> Result<Vec<VmId>, String> {
    for number in 0..VMS {
        create(world, number, NodeId(1)).await?;
    }
    running(world, |_| true).await?;
    Ok(host(world)?.volumes().into_iter().collect())
}

/// Kills the node and returns its disk.
fn stop(world: &mut World) -> Result<crate::disk::Disk, String> {
    world.kill(NodeId(1), false, Duration::from_secs(3600));
    Ok(world.places.get(&NodeId(1)).ok_or("there is no node")?.machine.disk.clone())
}

fn host(world: &World) -> Result<&crate::host::Host, String> {
    world
        .places
        .get(&NodeId(1))
        .map(|place| place.machine.host.as_ref())
        .ok_or_else(|| "there is no host".into())
}

fn check(world: &World, volumes: &[VmId]) -> Result<(), String> {
    let left = host(world)?.volumes();
    let lost: Vec<_> = volumes.iter().filter(|volume| !left.contains(volume)).collect();
    if lost.is_empty() { Ok(()) } else { Err(format!("volumes are gone: {lost:?}")) }
}
