//! Measures the mesh of real netds: `mesh NETD [throughput|services|routes]...`. Needs root, ip and tc.
//!
//! One thread is both client and server, and the kernel forwards each packet within the call that sends it.
//! So the processor time of that thread covers both guests and both hosts, and no other program.
#![expect(clippy::print_stdout, reason = "a program for the terminal")]

mod hosts;

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use blixard_netd_api::routing::{Entry, RouteSpec};
use nix::sys::socket::{MsgFlags, recv};
use nix::time::ClockId;
use serde_json::{from_value, json};

use hosts::{Netd, Pair, guest_address};

const TURNS: u32 = 1000;
const SERVICES: u32 = 10_000;
/// Segments of 1398 bytes that fill one packet of a nic with offloads.
const BLOCK_BYTES: usize = 45 * 1398;
const THREAD: ClockId = ClockId::CLOCK_THREAD_CPUTIME_ID;
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Lets both take turns, and prints their medians and the quartiles of their ratios.
fn compare(
    [row, goal]: [&str; 2],
    mut ours: impl FnMut(u32) -> Result<f64>,
    mut peer: impl FnMut(u32) -> Result<f64>,
) -> Result<()> {
    let samples = (0..TURNS).map(|turn| Ok((ours(turn)?, peer(turn)?))).collect::<Result<Vec<_>>>()?;
    let quartiles = |of: fn(&(f64, f64)) -> f64| {
        let mut values: Vec<f64> = samples.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        [1, 2, 3].map(|quarter| values.get(values.len() * quarter / 4).copied().unwrap_or(f64::NAN))
    };
    let ([_, ours, _], [_, peer, _]) = (quartiles(|both| both.0), quartiles(|both| both.1));
    let [low, ratio, high] = quartiles(|both| both.0 / both.1);
    println!("{row:<64}{ours:>9.1}{peer:>9.1}{ratio:>7.2}  {low:.2} to {high:.2}  {goal}");
    Ok(())
}

/// The mean time of some calls, in microseconds.
fn timed(clock: ClockId, calls: u32, work: impl FnMut(u32) -> Result<()>) -> Result<f64> {
    let begun = clock.now()?;
    (0..calls).try_for_each(work)?;
    Ok(Duration::from(clock.now()? - begun).as_secs_f64() * 1e6 / f64::from(calls))
}

/// Listens in the second guest, and enters the first one.
fn listen(pair: &Pair) -> Result<(TcpListener, u16)> {
    let [client, server] = &pair.guests;
    server.enter()?;
    let listener = TcpListener::bind((guest_address(2), 0))?;
    let port = listener.local_addr()?.port();
    client.enter()?;
    Ok((listener, port))
}

fn connect((listener, port): &(TcpListener, u16), address: Ipv4Addr) -> Result<[TcpStream; 2]> {
    let client = TcpStream::connect_timeout(&(address, *port).into(), WAIT_MAX);
    Ok([client.with_context(|| format!("cannot connect to {address}"))?, listener.accept()?.0])
}

/// Returns a turn that sends blocks, in packets of at most this many segments. Its result is in Gbit/s.
fn sender(pair: &Pair, segments: u16, blocks: u32) -> Result<impl FnMut(u32) -> Result<f64>> {
    pair.guests
        .iter()
        .try_for_each(|guest| guest.sh(&format!("ip link set guest gso_max_segs {segments}")))?;
    let [mut client, server] = connect(&listen(pair)?, guest_address(2))?;
    client.set_nodelay(true)?;
    client.set_write_timeout(Some(WAIT_MAX))?;
    server.set_read_timeout(Some(WAIT_MAX))?;
    let mut block = vec![1; BLOCK_BYTES];
    Ok(move |_| {
        let micros = timed(THREAD, blocks, |_| {
            client.write_all(&block)?;
            let received = recv(server.as_raw_fd(), &mut block, MsgFlags::MSG_WAITALL)?;
            ensure!(received == BLOCK_BYTES, "only {received} bytes of a block have arrived");
            Ok(())
        })?;
        Ok(BLOCK_BYTES as f64 * 8e-3 / micros)
    })
}

fn throughput(program: &str) -> Result<()> {
    let ((ours, _netds), peer) = (Pair::with_netd(program)?, Pair::by_hand()?);
    let row = ["TCP with offloads; peer: plain VXLAN, Gbit/s", ">= 0.85"];
    compare(row, sender(&ours, u16::MAX, 16)?, sender(&peer, u16::MAX, 16)?)?;
    let row = ["TCP, each segment on its own; peer: plain VXLAN, Gbit/s", ""];
    compare(row, sender(&ours, 1, 2)?, sender(&peer, 1, 2)?)
}

/// The addresses of a service or a remote VM.
fn addresses(number: u32) -> (Ipv4Addr, Ipv6Addr) {
    let (v4, v6) = (Ipv4Addr::new(10, 88, 1, 0), Ipv6Addr::new(0xfd88, 0, 0, 0, 0, 0, 1, 0));
    (Ipv4Addr::from_bits(v4.to_bits() + number), Ipv6Addr::from_bits(v6.to_bits() + u128::from(number)))
}

fn services(program: &str) -> Result<()> {
    let (pair, mut netds) = Pair::with_netd(program)?;
    let service = |number| {
        let (address, backends) = (addresses(number).0, [guest_address(2)]);
        json!({"service": {"address": address, "published": [], "backends": backends, "draining": []}})
    };
    for netd in &mut netds {
        netd.update(from_value((0..SERVICES).map(service).collect())?, vec![])?;
    }
    // Each service gets one connection. Each turn has a new port, so that hosts know none of its connections.
    let calls = SERVICES / TURNS;
    let turn = |address: &dyn Fn(u32) -> Ipv4Addr| {
        let listener = listen(&pair)?;
        timed(THREAD, calls, |call| connect(&listener, address(call)).map(drop))
    };
    compare(
        ["connection through one of 10,000 services; peer: direct, µs", "<= 1.1"],
        |number| turn(&|call| addresses(call * TURNS + number).0),
        |_| turn(&|_| guest_address(2)),
    )
}

fn routes_of_vm(number: u32) -> [Entry; 2] {
    let (v4, v6) = addresses(number);
    [IpAddr::V4(v4), IpAddr::V6(v6)].map(|address| Entry::Route(RouteSpec { address, peer: 2 }))
}

/// Returns a turn that adds a VM to this many routes. Its removal is not timed.
fn router(netds: &mut [Netd], routes: u32) -> Result<impl FnMut(u32) -> Result<f64>> {
    let netd = netds.first_mut().context("there is no netd")?;
    netd.update((0..routes / 2).flat_map(routes_of_vm).collect(), vec![])?;
    Ok(move |turn| {
        let new = routes_of_vm(routes / 2 + turn);
        let micros = timed(netd.clock()?, 1, |_| netd.update(new.to_vec(), vec![]))?;
        netd.update(vec![], new.iter().map(Entry::key).collect())?;
        Ok(micros)
    })
}

fn routes(program: &str) -> Result<()> {
    let (mut many, mut few) = (Pair::with_netd(program)?, Pair::with_netd(program)?);
    let row = ["netd adds a remote VM to 10,000 routes; peer: to 100, µs", "<= 2"];
    compare(row, router(&mut many.1, 10_000)?, router(&mut few.1, 100)?)
}

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let program = arguments.next().context("the path of blixard-netd is missing")?;
    let mut chosen: Vec<String> = arguments.collect();
    if chosen.is_empty() {
        chosen = ["throughput", "services", "routes"].map(String::from).into();
    }
    println!("{:<64}{:>9}{:>9}{:>7}  {:<14}goal", "median", "ours", "peer", "ratio", "quartiles");
    chosen.iter().try_for_each(|name| match name.as_str() {
        "throughput" => throughput(&program),
        "services" => services(&program),
        "routes" => routes(&program),
        _ => bail!("there is no measurement {name}; there are: throughput services routes"),
    })
}
