//! The time of a first connection through two NAT gateways, and the speed of a stream. Needs root.
//!
//! Each try starts the link of the calling host anew, so it includes the search for a relay. The peer is a
//! plain TCP connection through one gateway to a host with an address. The two alternate.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "a benchmark")]

#[expect(dead_code, reason = "the tests use the rest")]
#[path = "../tests/link/world.rs"]
mod world;

use std::thread;
use std::time::{Duration, Instant};

use blixard_link_api::{LOCAL_PORT, Request, address_of};

use self::world::{ECHO_PORT, Gateway, World, public, until};

const TRIES: usize = 100;
const STREAM_BYTES: usize = 64 << 20;
const INTERFACES: usize = 1000;

fn seconds(work: impl FnOnce() -> bool) -> Option<f64> {
    let begin = Instant::now();
    work().then(|| begin.elapsed().as_secs_f64())
}

fn sorted(times: Vec<Option<f64>>) -> Vec<f64> {
    let mut times: Vec<f64> = times.into_iter().flatten().collect();
    times.sort_by(f64::total_cmp);
    times
}

fn median(times: &[f64]) -> f64 {
    times.get(times.len() / 2).copied().unwrap_or(f64::NAN)
}

fn main() {
    connections();
    calls_while_vms_start();
}

/// iroh reads all interfaces of the host after each change, and each VM has one.
fn calls_while_vms_start() {
    let mut world = World::new(&[Gateway::Ordinary]);
    let add = "link add vm$n up type veth peer name guest$n";
    world.hosts[&3]
        .network
        .sh(&format!("for n in $(seq {}); do echo {add}; done | ip -batch -", INTERFACES / 2));
    world.start(1..=3);
    until("the called host has a relay", || world.hosts[&1].reaches(3).then_some(()));
    println!(
        "\n| beside {INTERFACES} interfaces | calls | failed | median | slowest |\n|---|---|---|---|---|"
    );
    for (row, change) in [("no change", ":".into()), ("a new one each second", format!("ip {add}"))] {
        let script = format!("for n in $(seq 9000 9019); do {change}; sleep 1; done");
        let network = &world.hosts[&3].network;
        let times: Vec<_> = thread::scope(|scope| {
            let changes = scope.spawn(|| network.sh(&script));
            let call = || {
                thread::sleep(Duration::from_millis(10));
                (!changes.is_finished()).then(|| seconds(|| world.hosts[&1].reaches(3)))
            };
            std::iter::from_fn(call).collect()
        });
        let (calls, times) = (times.len(), sorted(times));
        let (median, slowest) = (median(&times) * 1e3, times.last().unwrap_or(&f64::NAN) * 1e3);
        println!("| {row} | {calls} | {} | {median:.1} ms | {slowest:.0} ms |", calls - times.len());
    }
}

fn connections() {
    println!(
        "| gateways | succeeded | median | slowest | median / plain TCP | path | stream | stream / plain TCP |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for kind in [Gateway::Ordinary, Gateway::RandomPorts, Gateway::BlocksUdp] {
        let mut world = World::new(&[kind; 2]);
        world.start(1..=4);
        until("the called host has a relay", || world.hosts[&3].reaches(4).then_some(()));
        let (plain, linked) = ((public(1), ECHO_PORT).into(), (address_of(4), LOCAL_PORT).into());
        let try_both = |_| {
            world.kill(3);
            let ours = seconds(|| {
                world.start([3]);
                world.hosts[&3].reaches(4)
            });
            (ours, seconds(|| world.hosts[&3].call_at(plain, b"hello").is_ok()))
        };
        let (ours, peer) = (0..TRIES).map(try_both).unzip();
        let (ours, peer) = (sorted(ours), sorted(peer));

        let (host, data) = (&world.hosts[&3], vec![7; STREAM_BYTES]);
        let stream = |to| seconds(|| host.call_at(to, &data).is_ok_and(|reply| reply.len() > data.len()));
        let (slow, fast) = (0..3).map(|_| (stream(linked), stream(plain))).unzip();
        let (slow, fast) = (median(&sorted(slow)), median(&sorted(fast)));
        println!(
            "| {kind:?} | {} of {TRIES} | {:.0} ms | {:.0} ms | {:.0} | {:?} | {:.0} MB/s each way | {:.2} |",
            ours.len(),
            median(&ours) * 1e3,
            ours.last().unwrap_or(&f64::NAN) * 1e3,
            median(&ours) / median(&peer),
            host.ask(&Request::Report).paths[&4],
            STREAM_BYTES as f64 / slow / 1e6,
            fast / slow,
        );
    }
}
