//! One run of the simulation. Everything in it follows from its seed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use blixard_node::state::NodeId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::checks::{Checks, missing};
use crate::clients::Updates;
use crate::clients::{self, Client, Crowd};
use crate::dice::Dice;
use crate::faults::Faults;
use crate::history::History;
use crate::liar::Liar;
use crate::loss::Loss;
use crate::minority;
use crate::operator::Operator;
use crate::trace::Trace;
use crate::world::World;

/// Settings of a run.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// The seed of all random choices.
    pub seed: u64,
    /// Number of nodes at the start. `None`: 3, sometimes 4 or 5.
    pub nodes: Option<usize>,
    /// Number of steps with faults. Each takes 50 to 500 ms, or eight times as long in some runs.
    pub steps: u64,
    /// Whether nodes may lose their state folder for good.
    pub loss: bool,
    /// Whether to print all events.
    pub print: bool,
}

/// The outcome of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The first error that was found.
    pub wrong: Option<String>,
    /// The number of events, and a hash of all of them.
    pub sum: (u64, u64),
    /// Number of client requests that were answered.
    pub answered: usize,
    /// How often a VM began to run.
    pub begun: u64,
    /// How many disks have moved to another host.
    pub moved: u64,
    /// Simulated time.
    pub time: Duration,
}

/// Number of clients. Each has one request in flight.
const CLIENTS: u64 = 4;
/// Longest time until the cluster reaches its desired state after the last fault.
const CONVERGE_MAX: Duration = Duration::from_secs(60);

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Records panics: one in a task would otherwise go unnoticed.
fn notice_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANIC.with_borrow_mut(|panic| {
                panic.get_or_insert_with(|| info.to_string());
            });
            before(info);
        }));
    });
}

/// Runs one seed.
///
/// # Errors
/// This host cannot run the simulation.
pub fn run(settings: Settings) -> std::io::Result<Outcome> {
    simulated(settings.seed, async move |folder| simulate(settings, folder).await)
}

/// Runs `work` in simulated time. It gets a folder of the real host.
///
/// # Errors
/// This host cannot run the simulation.
fn simulated<T>(seed: u64, work: impl AsyncFnOnce(PathBuf) -> T) -> std::io::Result<T> {
    notice_panics();
    PANIC.take();
    blixard_node::raft::runtime::determine(seed);
    let folder = tempfile::tempdir()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let outcome = runtime.block_on(work(folder.path().to_owned()));
    drop(runtime);
    Ok(outcome)
}

async fn simulate(settings: Settings, folder: PathBuf) -> Outcome {
    let begin = Instant::now();
    let mut dice = Dice::new(settings.seed);
    let trace = Trace::new(settings.print);
    let mut world = World::new(dice.fork(), trace.clone(), folder);
    let mut checks = Checks::default();
    let history = History::default();
    let usual = dice.pick(&[3, 3, 3, 3, 4, 5]).unwrap_or(3);
    let nodes = settings.nodes.unwrap_or(usual);
    if let Err(error) = form(&mut world, nodes).await {
        trace.wrong(format_args!("the cluster is not formed: {error}"));
    }
    let mut faults = Faults::new(dice.fork());
    let mut operator = Operator::new(settings.seed);
    let mut liar = Liar::new(settings.seed);
    let mut loss = settings.loss.then(|| Loss::new(settings.seed));
    let mut crowd = Crowd::new(settings.seed);
    let mut forks = clients::forks(settings.seed);
    let mut updates = Updates::new(settings.seed);
    trace.note(format_args!("{nodes} nodes, faults {:?}", faults.kinds()));
    let stop = CancellationToken::new();
    let mut clients = tokio::task::JoinSet::new();
    let mut client = |number, dice| Client {
        number,
        crowd: crowd.as_mut().map(Crowd::fork),
        forks: forks.as_mut().map(Dice::fork),
        updates: updates.as_mut().map(Updates::fork),
        census: world.census.clone(),
        running: world.running.clone(),
        history: history.clone(),
        trace: trace.clone(),
        dice,
        keys: 0,
    };
    for number in 1..=CLIENTS {
        clients.spawn(client(number, dice.fork()).run(stop.clone()));
    }
    let mut reader = client(0, dice.fork());
    let pace = pace(settings.seed);
    let mut backups = Dice::new(settings.seed ^ 0x0062_6163_6b75_7073);
    let (backup_at, mut backup) = (backups.within(0..=settings.steps), None);
    for step in 0..settings.steps {
        if step == backup_at {
            backup = make_backup(&world, &mut backups);
        }
        let until = Instant::now() + dice.millis(50..=500) * pace;
        faults.pass(&mut world, until).await;
        look(&mut checks, &world, &trace);
        if trace.found().is_some() {
            break;
        }
        faults.repair_due(&mut world);
        world.supervise().await;
        faults.strike(&mut world).await;
        operator.act(&mut world).await;
        liar.act(&world);
        loss.iter_mut().for_each(|loss| loss.strike(&mut world));
    }
    if trace.found().is_none() {
        faults.end(&mut world);
        stop.cancel();
        while clients.join_next().await.is_some() {}
        converge(&mut world, &mut operator, &mut reader, &mut checks, &trace).await;
    }
    let mut answered = 0;
    if trace.found().is_none() {
        reader.read_all().await;
        let (wrong, count) = history.judge();
        answered = count;
        wrong.into_iter().for_each(|text| trace.wrong(text));
    }
    if let Some((node, backup)) = backup.filter(|_| trace.found().is_none())
        && restore(&mut world, node, backup)
    {
        converge(&mut world, &mut operator, &mut reader, &mut checks, &trace).await;
    }
    if trace.found().is_none() {
        minority::lose(&mut world, &mut dice).await;
        look(&mut checks, &world, &trace);
    }
    let begun = world.census.begun();
    Outcome {
        wrong: trace.found(),
        sum: trace.sum(),
        answered,
        begun,
        moved: world.census.moved(),
        time: begin.elapsed(),
    }
}

/// Factor for the length of the steps. Some runs last for minutes, so that an agent can be away for that
/// long.
fn pace(seed: u64) -> u32 {
    if Dice::new(seed ^ 0x0061_6765_6e74_7300).chance(80) { 8 } else { 1 }
}

/// Creates the cluster with all its nodes.
///
/// # Errors
/// Why the cluster cannot be formed.
async fn form(world: &mut World, nodes: usize) -> Result<(), String> {
    world.found().await?;
    for _ in 1..nodes {
        world.join().await?;
    }
    world.formed().await;
    Ok(())
}

/// Forms a cluster whose nodes start all at once. One by one, the cost would grow with the cube of the
/// cluster's size, because each node receives the list of all members whenever one joins.
///
/// # Errors
/// Why the cluster cannot be formed.
async fn form_at_once(world: &mut World, nodes: usize) -> Result<(), String> {
    world.found().await?;
    let mut admitted = Vec::new();
    for _ in 1..nodes {
        admitted.push(world.admit().await?);
    }
    for node in admitted {
        world.start(node, false).await;
    }
    world.formed().await;
    Ok(())
}

/// Runs `work` in a cluster of this many nodes, without other faults.
///
/// # Errors
/// What went wrong.
pub fn scene<T>(
    seed: u64,
    nodes: usize,
    work: impl AsyncFnOnce(&mut World) -> Result<T, String>,
) -> Result<T, String> {
    scene_at_level(seed, nodes, blixard_node::state::feature_level(), work)
}

/// The same in a cluster that is created at this feature level.
pub(crate) fn scene_at_level<T>(
    seed: u64,
    nodes: usize,
    level: u32,
    work: impl AsyncFnOnce(&mut World) -> Result<T, String>,
) -> Result<T, String> {
    simulated(seed, async move |folder| {
        let (mut dice, trace) = (Dice::new(seed), Trace::new(false));
        let mut world = World::new(dice.fork(), trace.clone(), folder);
        (world.level, world.has_old_program) = (level, true);
        form_at_once(&mut world, nodes).await?;
        let result = work(&mut world).await;
        report_panic(&trace);
        trace.found().map_or(result, Err)
    })
    .map_err(|error| error.to_string())?
}

fn look(checks: &mut Checks, world: &World, trace: &Trace) {
    checks.look(world);
    report_panic(trace);
}

/// Makes a panic of any task an error of the run.
fn report_panic(trace: &Trace) {
    if let Some(panic) = PANIC.take() {
        trace.wrong(panic);
    }
}

/// A backup of the state folder of any node that runs, with the node's number.
fn make_backup(world: &World, dice: &mut Dice) -> Option<(NodeId, BTreeMap<String, Vec<u8>>)> {
    let running: Vec<NodeId> = world.running.all().iter().map(|member| member.consensus.node()).collect();
    let node = dice.pick(&running)?;
    Some((node, world.places.get(&node)?.machine.disk.backup()))
}

/// Lets a node go back to a backup, if others have everything that it had. Returns whether it does.
fn restore(world: &mut World, node: NodeId, backup: BTreeMap<String, Vec<u8>>) -> bool {
    let voters = world.some().map(|some| some.consensus.standing().0).unwrap_or_default();
    if voters.contains(&node) && voters.len() < 3 {
        return false;
    }
    if world.places.get(&node).is_none_or(|place| place.removed) {
        return false;
    }
    world.kill(node, false, Duration::from_millis(50));
    if let Some(place) = world.places.get_mut(&node) {
        place.machine.disk.restore(backup);
        // The backup may be from before its first entry. Its identity says that it has been a member.
        place.rotten = true;
    }
    world.trace.note(format_args!("{node} goes back to a backup"));
    true
}

async fn converge(
    world: &mut World,
    operator: &mut Operator,
    client: &mut Client,
    checks: &mut Checks,
    trace: &Trace,
) {
    let until = Instant::now() + CONVERGE_MAX;
    for place in world.places.values() {
        place.machine.host.calm();
    }
    trace.note("no more faults");
    loop {
        tokio::time::sleep(Duration::from_millis(100)).await;
        world.supervise().await;
        look(checks, world, trace);
        if trace.found().is_some() {
            return;
        }
        let tidy = operator.tidy(world, client).await;
        let missing = if tidy { missing(world) } else { Some("some nodes take no VMs yet".into()) };
        let Some(missing) = missing else { return trace.note("the desired state is reached") };
        if Instant::now() > until {
            return trace.wrong(format_args!("the desired state is not reached: {missing}"));
        }
    }
}
