//! Measures how long netd needs to create a nic while there are more and more: `nics NETD [COUNT]`, as root.
//! Both run in a network namespace of their own. The TAPs stay open, like those of running VMs, so the limit
//! of open files must be larger than COUNT.
#![expect(clippy::print_stdout, reason = "a program for the terminal")]

use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blixard_netd_api::{NetdClient, NetworkSpec, NicSpec, Subnet};
use blixard_vmm_api::config::MacAddr;
use nix::sched::{CloneFlags, unshare};

/// Number of nics in each line of the table.
const STEP: u32 = 500;
/// Number of nics that are removed at the end.
const REMOVED: usize = 20;
/// First addresses of the network.
const NETWORK: (Ipv4Addr, Ipv6Addr) =
    (Ipv4Addr::new(10, 88, 0, 0), Ipv6Addr::new(0xfd88, 0, 0, 0, 0, 0, 0, 0));

fn addresses(host: u32) -> (Ipv4Addr, Ipv6Addr) {
    let (v4, v6) = NETWORK;
    (Ipv4Addr::from_bits(v4.to_bits() + host), Ipv6Addr::from_bits(v6.to_bits() + u128::from(host)))
}

fn nic(number: u32) -> Result<NicSpec> {
    let (v4, v6) = addresses(number + 10);
    let [a, b, c, d] = number.to_be_bytes();
    let id = format!("bxv{number:010}-0").parse().map_err(|_| anyhow::anyhow!("bad name of a nic"))?;
    let mac = MacAddr([0x52, 0x54, a, b, c, d]);
    Ok(NicSpec {
        id,
        network: "default".into(),
        mac,
        addresses: vec![v4.into(), v6.into()],
        ports: vec![],
        outbound: Default::default(),
        standby: false,
    })
}

/// netd, which ends with this program.
struct Netd(Child);

impl Drop for Netd {
    fn drop(&mut self) {
        if self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}

/// Median, 90th percentile and longest of some times, in milliseconds.
fn show(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let at = |tenths: usize| times.get((times.len() * tenths / 10).min(times.len().saturating_sub(1)));
    let [median, most, longest] =
        [5, 9, 10].map(|tenths| at(tenths).map_or(0.0, |time| time.as_secs_f64() * 1e3));
    format!("{median:>8.2}{most:>8.2}{longest:>8.2}")
}

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let program = arguments.next().context("the path of blixard-netd is missing")?;
    let count: u32 = arguments.next().map_or(Ok(10_000), |count| count.parse())?;
    unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace; run this as root")?;
    let folder = tempfile::tempdir()?;
    let socket = folder.path().join("netd.sock");
    let started = Command::new(&program).arg("--socket").arg(&socket).env("RUST_LOG", "warn").spawn();
    let netd = Netd(started.with_context(|| format!("cannot start {program}"))?);
    let client = NetdClient::new(&socket);
    let until = Instant::now() + Duration::from_secs(10);
    while client.list().is_err() {
        ensure!(Instant::now() < until, "netd does not answer");
        std::thread::sleep(Duration::from_millis(10));
    }
    let (v4, v6) = addresses(1);
    let subnets = vec![Subnet { gateway: v4.into(), prefix: 16 }, Subnet { gateway: v6.into(), prefix: 64 }];
    client.ensure_network(&NetworkSpec {
        name: "default".into(),
        subnets,
        nat: true,
        mtu: 1500,
        allowed: vec![],
        allowed_ports: vec![],
    })?;

    println!("{:>8}{:>8}{:>8}{:>8}   ms for a new nic", "nics", "median", "p90", "max");
    let (mut taps, mut times) = (Vec::new(), Vec::new());
    for number in 1..=count {
        let spec = nic(number)?;
        let begun = Instant::now();
        taps.push(client.open_nic(&spec).with_context(|| format!("nic number {number}"))?);
        times.push(begun.elapsed());
        if number % STEP == 0 || number == count {
            println!("{number:>8}{}", show(std::mem::take(&mut times)));
        }
    }
    let begun = Instant::now();
    client.list()?;
    println!("{:>16.2}   ms to list all nics", begun.elapsed().as_secs_f64() * 1e3);
    for number in (1..=count).rev().take(REMOVED) {
        let id = nic(number)?.id;
        let begun = Instant::now();
        client.remove_nic(&id)?;
        times.push(begun.elapsed());
    }
    println!("{:>8}{}   ms to remove a nic", "", show(times));
    drop(netd);
    // With each TAP that is closed, the kernel looks through all IPv6 routes, and other namespaces wait for
    // it.
    Command::new("ip").args(["-6", "route", "flush", "table", "main"]).status()?;
    Ok(())
}
