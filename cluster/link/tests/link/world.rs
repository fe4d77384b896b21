//! A small internet in network namespaces, with a real `blixard-link` on each host.
//!
//! Nodes 1 and 2 have public addresses and run relays. Each further node is behind a gateway of its own, and
//! all of those have the same private address.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use blixard_ipc::Connection;
use blixard_link_api::{Directory, LOCAL_PORT, Member, Plan, Report, Request, Seed, address_of};
use nix::sched::{CloneFlags, setns, unshare};

/// Where each host echoes TCP in place of a node, and UDP in place of a tunnel.
pub const ECHO_PORT: u16 = 7440;
pub const RELAYS: [u64; 2] = [1, 2];
const PATIENCE: Duration = Duration::from_secs(60);

/// What a gateway does.
#[derive(Debug, Clone, Copy)]
pub enum Gateway {
    Ordinary,
    RandomPorts,
    BlocksUdp,
}

pub struct Namespace(File);

impl Namespace {
    fn new() -> Self {
        let create = || unshare(CloneFlags::CLONE_NEWNET).map(|()| File::open("/proc/thread-self/ns/net"));
        let new = Self(thread::spawn(create).join().unwrap().unwrap().unwrap());
        new.sh("ip link set lo up");
        new
    }

    /// Sockets, threads and processes that `work` creates stay in the namespace.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let entered = || setns(&self.0, CloneFlags::CLONE_NEWNET).map(|()| work());
        thread::scope(|scope| scope.spawn(entered).join().unwrap().unwrap())
    }

    pub fn sh(&self, script: &str) -> String {
        let output = self.enter(|| Command::new("sh").args(["-ec", script]).output().unwrap());
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Creates the interface `name` here, which leads to `eth0` of the other namespace.
    fn connect(&self, name: &str, other: &Self, address: Ipv4Addr, gateway: &str) {
        let path = format!("/proc/{}/fd/{}", std::process::id(), other.0.as_raw_fd());
        self.sh(&format!("ip link add {name} up type veth peer name eth0 netns {path}"));
        other.sh(&format!(
            "ip addr add {address}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}"
        ));
    }
}

pub struct Host {
    node: u64,
    pub network: Namespace,
    pub gateway: Option<Namespace>,
    link: Option<(Child, Connection)>,
    folder: tempfile::TempDir,
}

impl Host {
    /// Starts a link with this plan.
    pub fn start(&mut self, directory: &Directory) {
        let socket = self.folder.path().join("link.sock");
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard-link"));
        let child = self.network.enter(|| command.arg("--socket").arg(&socket).spawn().unwrap());
        self.link = Some((child, until("the link listens", || Connection::connect(&socket).ok())));
        self.follow(directory);
    }

    pub fn kill(&mut self) {
        if let Some((mut child, _)) = self.link.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    pub fn follow(&self, directory: &Directory) -> Report {
        let (node, listener) = (self.node, (Ipv4Addr::UNSPECIFIED, ECHO_PORT).into());
        let plan = Plan { node, seed: seed(node), listener, directory: directory.clone() };
        self.ask(&Request::Follow(Box::new(plan)))
    }

    pub fn ask(&self, request: &Request) -> Report {
        self.link.as_ref().unwrap().1.call(request, &[], Instant::now() + PATIENCE).unwrap().0
    }

    /// Sends these bytes over a new TCP connection, and returns the reply.
    pub fn call_at(&self, address: SocketAddr, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let stream = self.network.enter(|| TcpStream::connect(address))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut reply = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| (&stream).write_all(bytes).and_then(|()| stream.shutdown(Shutdown::Write)));
            (&stream).read_to_end(&mut reply)
        })?;
        Ok(reply)
    }

    /// Whether this node, and no other, answers a call through the link.
    pub fn reaches(&self, node: u64) -> bool {
        let reply = self.call_at((address_of(node), LOCAL_PORT).into(), b"hello");
        reply.is_ok_and(|reply| reply == format!("{node} hello").as_bytes())
    }

    /// Sends a packet through the link, and returns the answer of the other host's tunnel.
    pub fn ping(&self, node: u64, packet: &[u8], ttl: u32) -> Option<Vec<u8>> {
        let socket = self.network.enter(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, ECHO_PORT))).unwrap();
        socket.set_ttl(ttl).and_then(|()| socket.set_read_timeout(Some(Duration::from_secs(1)))).unwrap();
        socket.connect((address_of(node), LOCAL_PORT)).and_then(|()| socket.send(packet)).unwrap();
        let mut answer = vec![0; 4096];
        socket.recv(&mut answer).ok().map(|length| answer[..length].to_vec())
    }

    /// From now on this host answers packets, and cannot send its own.
    pub fn echo_packets(&self) {
        let socket = self.network.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, ECHO_PORT))).unwrap();
        thread::spawn(move || {
            let mut packet = [0; 4096];
            while let Ok((length, from)) = socket.recv_from(&mut packet) {
                socket.send_to(&packet[..length], from).unwrap();
            }
        });
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.kill();
    }
}

pub struct World {
    pub hosts: BTreeMap<u64, Host>,
    pub directory: Directory,
    _internet: Namespace,
}

impl World {
    /// Builds the network, with a node behind each gateway. No link runs yet.
    pub fn new(gateways: &[Gateway]) -> Self {
        let internet = Namespace::new();
        internet.sh("ip link add net up type bridge; ip addr add 198.51.100.254/24 dev net");
        let (mut hosts, mut members) = (BTreeMap::new(), BTreeMap::new());
        for (node, kind) in (1..).zip([None, None].into_iter().chain(gateways.iter().copied().map(Some))) {
            let (network, gateway) = (Namespace::new(), kind.map(|_| Namespace::new()));
            let port = format!("port{node}");
            internet.connect(&port, gateway.as_ref().unwrap_or(&network), public(node), "198.51.100.254");
            internet.sh(&format!("ip link set {port} master net"));
            if let Some((gateway, kind)) = gateway.as_ref().zip(kind) {
                gateway.connect("lan", &network, Ipv4Addr::new(192, 168, 1, 2), "192.168.1.1");
                gateway.sh(&rules(kind));
            }
            let listener = network.enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, ECHO_PORT))).unwrap();
            thread::spawn(move || listener.incoming().flatten().for_each(|stream| echo(node, stream)));
            let key = *iroh::SecretKey::from_bytes(&seed(node).0).public().as_bytes();
            let address = kind.is_none().then(|| (public(node), ECHO_PORT).into());
            members.insert(node, Member { key, address, relays: RELAYS.contains(&node) });
            hosts.insert(
                node,
                Host { node, network, gateway, link: None, folder: tempfile::tempdir().unwrap() },
            );
        }
        Self { hosts, directory: Directory { members, tunnel_port: Some(ECHO_PORT) }, _internet: internet }
    }

    pub fn start(&mut self, nodes: impl IntoIterator<Item = u64>) {
        nodes.into_iter().for_each(|node| self.hosts.get_mut(&node).unwrap().start(&self.directory));
    }

    pub fn kill(&mut self, node: u64) {
        self.hosts.get_mut(&node).unwrap().kill();
    }
}

/// The address of a node, or of its gateway.
pub fn public(node: u64) -> Ipv4Addr {
    Ipv4Addr::new(198, 51, 100, node.try_into().unwrap())
}

fn seed(node: u64) -> Seed {
    Seed([node.try_into().unwrap(); 32])
}

/// Like a home router, a gateway drops what nobody inside has asked for.
fn rules(kind: Gateway) -> String {
    let (ports, udp) = match kind {
        Gateway::Ordinary => ("", "accept"),
        Gateway::RandomPorts => ("fully-random", "accept"),
        Gateway::BlocksUdp => ("", "drop"),
    };
    format!(
        "ip addr add 192.168.1.1/24 dev lan; echo 1 >/proc/sys/net/ipv4/ip_forward
        nft 'table ip gateway {{
            chain input {{ type filter hook input priority 0; policy drop; }}
            chain forward {{ type filter hook forward priority 0; meta l4proto udp {udp}; }}
            chain nat {{ type nat hook postrouting priority 100; oifname eth0 masquerade {ports}; }}
        }}'"
    )
}

fn echo(node: u64, stream: TcpStream) {
    thread::spawn(move || write!(&stream, "{node} ").and_then(|()| io::copy(&mut &stream, &mut &stream)));
}

#[track_caller]
pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(begin.elapsed() < PATIENCE, "it never happens that {what}");
        thread::sleep(Duration::from_millis(5));
    }
}
