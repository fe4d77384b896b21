//! Hosts and guests in network namespaces. The kernel passes packets between a guest and its TAP without a
//! copy, because a VMM would take most of the time and hide the differences between hosts.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blixard_netd_api::routing::{Entry, Key, RoutingUpdate};
use blixard_netd_api::{NetdClient, NicSpec};
use blixard_vmm_api::config::MacAddr;
use nix::sched::{CloneFlags, setns, unshare};
use nix::time::ClockId;
use nix::unistd::Pid;
use serde_json::{Value, from_value, json};
use tempfile::TempDir;

const TAP: &str = "bxv0000000000-0";

/// The address of the guest of host 1 or 2.
pub fn guest_address(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 88, 0, 10 + host)
}

pub struct Namespace(File);

impl Namespace {
    fn new() -> Result<Self> {
        unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace; run this as root")?;
        Ok(Self(File::open("/proc/thread-self/ns/net")?))
    }

    pub fn enter(&self) -> Result<()> {
        Ok(setns(&self.0, CloneFlags::CLONE_NEWNET)?)
    }

    pub fn sh(&self, script: &str) -> Result<()> {
        self.enter()?;
        ensure!(Command::new("sh").args(["-ec", script]).status()?.success(), "this has failed: {script}");
        Ok(())
    }

    fn connect(&self, other: &Self, device: &str) -> Result<()> {
        let path = format!("/proc/{}/fd/{}", std::process::id(), other.0.as_raw_fd());
        self.sh(&format!("ip link add {device} up type veth peer name {device} netns {path}"))?;
        other.sh(&format!("ip link set {device} up; ip link set lo up"))
    }
}

/// A netd, which ends with this value.
pub struct Netd {
    process: Child,
    client: NetdClient,
    number: Option<u64>,
    _folder: TempDir,
}

impl Drop for Netd {
    fn drop(&mut self) {
        if self.process.kill().is_ok() {
            let _ = self.process.wait();
        }
    }
}

impl Netd {
    fn start(program: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let socket = folder.path().join("netd.sock");
        let process = Command::new(program).arg("--socket").arg(&socket).env("RUST_LOG", "warn").spawn();
        let process = process.with_context(|| format!("cannot start {program}"))?;
        let netd = Self { process, client: NetdClient::new(socket), number: None, _folder: folder };
        let until = Instant::now() + Duration::from_secs(10);
        while netd.client.list().is_err() {
            ensure!(Instant::now() < until, "netd does not answer");
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(netd)
    }

    /// The clock of its processor time.
    pub fn clock(&self) -> Result<ClockId> {
        Ok(ClockId::pid_cpu_clock_id(Pid::from_raw(self.process.id().try_into()?))?)
    }

    pub fn update(&mut self, put: Vec<Entry>, remove: Vec<Key>) -> Result<()> {
        let (base, number) = (self.number, self.number.unwrap_or(0) + 1);
        let status = self.client.route(RoutingUpdate { base, number, put, remove, ..Default::default() })?;
        self.number = Some(number);
        ensure!(status.number == self.number && status.problems.is_empty(), "netd reports {status:?}");
        Ok(())
    }
}

/// Two hosts with a guest on each.
pub struct Pair {
    pub guests: [Namespace; 2],
    _hosts: [(Namespace, OwnedFd); 2],
}

impl Pair {
    /// Hosts in an unencrypted mesh.
    pub fn with_netd(program: &str) -> Result<(Self, Vec<Netd>)> {
        let mut all = Vec::new();
        let pair = Self::new(|_, own, other| {
            let mut netd = Netd::start(program)?;
            let subnets =
                json!([{"gateway": "10.88.0.1", "prefix": 16}, {"gateway": "fd88::1", "prefix": 64}]);
            let network = json!({"name": "default", "subnets": subnets, "nat": true, "mtu": 1500});
            netd.client.ensure_network(&from_value(network)?)?;
            let (mac, addresses) = (MacAddr([2, 0, 0, 0, 0, 1]), [guest_address(own)]);
            let nic = json!({"id": TAP, "network": "default", "mac": mac, "addresses": addresses});
            let tap = netd.client.open_nic(&from_value::<NicSpec>(nic)?)?;
            netd.update(from_value(routing(own, other, &subnets))?, vec![])?;
            all.push(netd);
            Ok(tap)
        })?;
        Ok((pair, all))
    }

    /// Hosts with a plain VXLAN, without packet filter and connection tracking.
    pub fn by_hand() -> Result<Self> {
        let pair = Self::new(|host, own, other| {
            let tap = blixard_netd::tap::open(TAP)?;
            let (near, far) = (guest_address(own), guest_address(other));
            host.sh(&format!(
                "echo 1 >/proc/sys/net/ipv4/ip_forward
                ip link add vx up type vxlan id 1 dstport 4789 remote 192.0.2.{other} dev uplink
                ip address add 10.47.192.{own}/24 dev vx
                ip route add {far} via 10.47.192.{other}
                ip link set {TAP} up
                ip address add 10.88.0.1 peer {near} dev {TAP}"
            ))?;
            Ok(tap)
        })?;
        pair.guests.iter().try_for_each(|guest| guest.sh("ip link set guest mtu 1450"))?;
        Ok(pair)
    }

    /// `configure` runs in each host with its number and that of the other one, and returns the TAP.
    fn new(mut configure: impl FnMut(&Namespace, u8, u8) -> Result<OwnedFd>) -> Result<Self> {
        let (first, second) = (Namespace::new()?, Namespace::new()?);
        first.connect(&second, "uplink")?;
        let mut complete = |host: Namespace, own: u8| -> Result<_> {
            host.sh(&format!("ip link set lo up; ip address add 192.0.2.{own}/24 dev uplink"))?;
            let (tap, guest) = (configure(&host, own, 3 - own)?, Namespace::new()?);
            host.connect(&guest, "guest")?;
            host.sh(&format!(
                "ip link set guest address $(ip -br link show {TAP} | awk '{{ print $3 }}')
                tc qdisc add dev guest clsact
                tc qdisc add dev {TAP} clsact
                tc filter add dev guest ingress u32 match u32 0 0 action mirred ingress redirect dev {TAP}
                tc filter add dev {TAP} egress u32 match u32 0 0 action mirred egress redirect dev guest"
            ))?;
            // BBR would pace the packets with timers.
            guest.sh(&format!(
                "ip link set guest address 02:00:00:00:00:01
                ip address add {} dev guest
                ip route add default via 10.88.0.1 dev guest onlink congctl reno",
                guest_address(own)
            ))?;
            Ok(((host, tap), guest))
        };
        let (first, second) = (complete(first, 1)?, complete(second, 2)?);
        Ok(Self { guests: [first.1, second.1], _hosts: [first.0, second.0] })
    }
}

fn routing(own: u8, other: u8, subnets: &Value) -> Value {
    let endpoint = |host| Ipv4Addr::new(192, 0, 2, host);
    json!([
        {"mesh": {
            "index": own, "endpoint": endpoint(own), "range": "10.47.192.0", "range6": "fd47::",
            "encrypted": false, "vxlan_port": 4797, "wireguard_port": 4798,
        }},
        {"peer": {"index": other, "endpoint": endpoint(other), "is_edge": true}},
        {"network": {"name": "default", "subnets": subnets, "allowed": []}},
        {"route": {"address": guest_address(other), "peer": other}},
    ])
}
