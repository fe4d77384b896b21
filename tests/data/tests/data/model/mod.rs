//! Runs random sequences of public commands, and compares what guests read with a model.
//!
//! * `expected`: the model
//! * `world`: the cluster beside the model, and the checks
//! * `commands`: each changes both

mod commands;
mod dice;
mod expected;
mod world;

use std::{env, panic};

use libtest_mimic::Trial;

use crate::harness::{Case, Cluster, case, enclosure};
use world::World;

/// The name of a test, before its seed.
pub const PREFIX: &str = "model::seed_";
const COMMANDS_PER_SEED: usize = 24;
/// The size of the file system of each agent.
const HOST_DISK: &str = "16G";
/// The lease that `form` sets.
const LEASE_MS: u64 = 60_000;

pub const ALL: &[Case] = &[
    case!(0, no_word_is_lost_with_a_host_or_on_a_full_disk),
    case!(0, standbys_keep_the_words_through_partitions_and_power_failures).long(),
];

/// A test for each seed of `DATA_SEEDS`.
pub fn trials() -> impl Iterator<Item = Trial> {
    let seeds = env::var("DATA_SEEDS").unwrap_or("0..4".into());
    let range = || {
        let (first, end) = seeds.split_once("..")?;
        Some(first.parse::<u64>().ok()?..end.parse().ok()?).filter(|range| !range.is_empty())
    };
    let Some(range) = range() else { panic!("DATA_SEEDS is {seeds:?}, but must be a range such as 0..100") };
    range.map(|seed| enclosure::trial(format!("{PREFIX}{seed}")))
}

pub fn play(seed: u64) {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |failure| {
        report(failure);
        println!(
            "repeat it: DATA_SEEDS={seed}..{} sh tests/nextest.sh --workspace --test data model::",
            seed + 1
        );
    }));
    let cluster = form();
    let mut world = World::new(&cluster, seed);
    commands::populate(&mut world);
    for _ in 0..COMMANDS_PER_SEED {
        commands::any(&mut world);
    }
    commands::conclude(&mut world);
    world.check_all();
}

/// One test for CI that meets each kind of trouble, which takes many seeds otherwise.
fn no_word_is_lost_with_a_host_or_on_a_full_disk(_: &Cluster) {
    let cluster = form();
    let mut world = World::new(&cluster, 0);
    commands::troubles(&mut world);
    world.check_all();
}

fn standbys_keep_the_words_through_partitions_and_power_failures(_: &Cluster) {
    let cluster = form();
    let mut world = World::new(&cluster, 0);
    commands::troubles_of_standbys(&mut world);
    world.check_all();
}

fn form() -> Cluster {
    // The model decides which hosts are lost. With a short lease, a busy machine would.
    let cluster = Cluster::new("--election-timeout 1000 --lease 60000");
    cluster.good(format!(
        "for host in 1 2 3; do mkdir -p $host/agent; mount -t tmpfs -o size={HOST_DISK},mode=700 none $host/agent; done"
    ));
    cluster.good("touch 1/own-group 2/own-group 3/own-group");
    Cluster::share_reserve(3);
    cluster.form(3);
    cluster
}
