//! Hosts on a LAN, their guests, and other computers. Each is a network namespace with real sockets.
#![allow(dead_code, reason = "not all tests use all parts")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use blixard_netd::tap;
use blixard_netd_api::routing::{
    Entry, Key, MeshIndex, MeshSpec, PeerSpec, RouteSpec, RoutedNetwork, RoutingStatus, RoutingUpdate,
};
use blixard_netd_api::{NetdClient, NetworkSpec, NicSpec};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};

use crate::support::{self, ip};

pub const PROGRAM: &str = env!("CARGO_BIN_EXE_blixard-netd");
pub const VXLAN_PORT: u16 = 4797;
pub const WIREGUARD_PORT: u16 = 4798;
pub const PATIENCE: Duration = Duration::from_secs(30);
/// How long a test waits for something that must not happen.
pub const SILENCE: Duration = Duration::from_millis(300);

#[track_caller]
pub fn eventually(what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < until, "not so: {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Moves the test into a namespace with the bridge `lan`, and starts the hosts 1 to `N` without a routing.
/// Returns `None` if the test is left out.
pub fn hosts<const N: usize>() -> Option<[Host; N]> {
    support::namespace().then(|| {
        support::frames_pass_the_ip_filter(false);
        ip("link add lan up type bridge mcast_snooping 0");
        std::array::from_fn(|at| Host::new(u16::try_from(at + 1).unwrap()))
    })
}

/// Connects hosts by the mesh, and gives each of them these networks' entries.
pub fn connect(hosts: &[&Host], networks: &[&NetworkSpec]) {
    hosts.iter().for_each(|host| host.put([Entry::Mesh(host.mesh.clone())]));
    for host in hosts {
        let peers =
            hosts.iter().filter(|other| other.index != host.index).map(|other| Entry::Peer(other.peer()));
        host.put(peers.chain(networks.iter().map(|network| Entry::Network(routed(network)))));
    }
}

pub fn routed(network: &NetworkSpec) -> RoutedNetwork {
    RoutedNetwork { name: network.name.clone(), subnets: network.subnets.clone(), allowed: vec![] }
}

/// A network namespace.
pub struct Computer(File);

impl Computer {
    fn new() -> Self {
        let create = || {
            assert!(support::namespace());
            File::open("/proc/thread-self/ns/net").unwrap()
        };
        Self(thread::spawn(create).join().unwrap())
    }

    /// A computer whose interface `uplink` has 192.0.2.N and 2001:db8::N. Its port on the bridge is `lanN`.
    pub fn on_lan(n: u16) -> Self {
        let computer = Self::new();
        let path = computer.path();
        ip(&format!("link add lan{n} master lan up type veth peer name uplink netns {path}"));
        computer.sh(&format!(
            "echo 0 >/proc/sys/net/ipv6/conf/uplink/accept_dad; ip link set uplink up
             ip address add 192.0.2.{n}/24 dev uplink; ip address add 2001:db8::{n}/64 dev uplink nodad"
        ));
        computer
    }

    /// What `ip` takes as the name of its namespace.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// A computer with the addresses of a nic, and the TAP that is its interface.
    pub fn with_nic(network: &NetworkSpec, nic: &NicSpec) -> (Self, File) {
        let guest = Self::new();
        let inner = guest.enter(|| tap::open_with("eth0", Some(nic.mac)).unwrap());
        guest.sh("echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad; ip link set eth0 up");
        for address in &nic.addresses {
            let subnet = network.subnets.iter().find(|subnet| subnet.contains(*address)).unwrap();
            let (gateway, prefix) = (subnet.gateway, subnet.prefix);
            guest.sh(&format!(
                "ip address add {address}/{prefix} dev eth0 nodad; ip route replace default via {gateway}"
            ));
        }
        (guest, inner.into())
    }

    /// Runs `work` there. Sockets, threads and processes that it creates stay there.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let own = File::open("/proc/thread-self/ns/net").unwrap();
        setns(&self.0, CloneFlags::CLONE_NEWNET).unwrap();
        let result = work();
        setns(own, CloneFlags::CLONE_NEWNET).unwrap();
        result
    }

    /// Runs a script that must succeed, and returns its output.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        let output = self.enter(|| Command::new("sh").args(["-ec", script]).output().unwrap());
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Echoes TCP and UDP at this port. A TCP client first gets `name` and its own address.
    pub fn serve(&self, port: u16, name: &str) {
        let (tcp, udp) =
            self.enter(|| (TcpListener::bind(("::", port)).unwrap(), UdpSocket::bind(("::", port)).unwrap()));
        let name = name.to_owned();
        thread::spawn(move || {
            while let Ok((stream, client)) = tcp.accept() {
                let greeting = format!("{name} {}\n", client.ip().to_canonical());
                thread::spawn(move || {
                    (&stream).write_all(greeting.as_bytes())?;
                    io::copy(&mut &stream, &mut &stream)
                });
            }
        });
        thread::spawn(move || {
            let mut buffer = [0; 9000];
            while let Ok((length, client)) = udp.recv_from(&mut buffer) {
                let _ = udp.send_to(&buffer[..length], client);
            }
        });
    }

    /// Connects to a port of [`Self::serve`], such as `[fd88::11]:80`.
    #[track_caller]
    pub fn call(&self, to: &str) -> Call {
        match self.try_call(to, PATIENCE) {
            Ok(call) => call,
            Err(error) => panic!("cannot connect to {to}: {error}"),
        }
    }

    /// Whether a connection is refused, or gets no answer for [`SILENCE`].
    pub fn cannot_call(&self, to: &str) -> bool {
        self.enter(|| TcpStream::connect_timeout(&to.parse().unwrap(), SILENCE)).is_err()
    }

    pub fn try_call(&self, to: &str, limit: Duration) -> io::Result<Call> {
        let stream = self.enter(|| TcpStream::connect_timeout(&to.parse().unwrap(), limit))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line)?;
        let (server, client) = line.trim().split_once(' ').ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(Call { server: server.into(), client: client.into(), stream })
    }

    /// Whether a datagram of this size returns within [`SILENCE`].
    pub fn gets_echo(&self, to: &str, bytes: usize) -> bool {
        let own = if to.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" };
        let socket = self.enter(|| UdpSocket::bind(own).unwrap());
        socket.set_read_timeout(Some(SILENCE)).unwrap();
        let mut buffer = vec![7; bytes];
        socket.send_to(&buffer, to).is_ok() && socket.recv(&mut buffer).is_ok_and(|length| length == bytes)
    }
}

/// A TCP connection.
pub struct Call {
    /// The name of the server.
    pub server: String,
    /// The address of the client, as the server sees it.
    pub client: String,
    pub stream: TcpStream,
}

impl Call {
    /// Sends full-size segments in both directions.
    #[track_caller]
    pub fn exchange(&mut self) {
        let (sent, mut received) = ([7; 20_000], [0; 20_000]);
        self.stream.write_all(&sent).unwrap();
        self.stream.read_exact(&mut received).unwrap();
        assert!(sent == received);
    }
}

/// A computer on the LAN with a netd. It checks senders strictly, and its default route leads to number 100.
pub struct Host {
    pub index: MeshIndex,
    /// What [`connect`] sends. At first it is unencrypted, over IPv4.
    pub mesh: MeshSpec,
    pub netd: NetdClient,
    computer: Computer,
    process: RefCell<Option<Child>>,
    folder: tempfile::TempDir,
    number: Cell<Option<u64>>,
    /// What [`Self::send_all`] sends.
    pub entries: RefCell<BTreeMap<Key, Entry>>,
}

impl Host {
    fn new(index: MeshIndex) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let host = Self {
            index,
            mesh: MeshSpec {
                index,
                endpoint: format!("192.0.2.{index}").parse().unwrap(),
                range: "10.47.192.0".parse().unwrap(),
                range6: "fd47::".parse().unwrap(),
                encrypted: false,
                vxlan_port: VXLAN_PORT,
                wireguard_port: WIREGUARD_PORT,
            },
            netd: NetdClient::new(folder.path().join("netd.sock")),
            computer: Computer::on_lan(index),
            process: RefCell::default(),
            folder,
            number: Cell::default(),
            entries: RefCell::default(),
        };
        host.sh("echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter
                 ip route add default via 192.0.2.100; ip route add default via 2001:db8::100");
        host.start("");
        host
    }

    /// Starts a new netd with these options. It has no routing until [`Self::send_all`].
    pub fn start(&self, options: &str) {
        self.kill();
        let socket = self.folder.path().join("netd.sock");
        // A child of the killed netd keeps the socket open until it has executed its program.
        eventually("the old socket is closed", || blixard_ipc::Connection::connect(&socket).is_err());
        let mut command = Command::new(PROGRAM);
        command.arg("--socket").arg(socket).args(options.split_whitespace());
        self.process.replace(Some(self.enter(|| command.env("RUST_LOG", "warn").spawn().unwrap())));
        eventually("netd serves", || self.netd.list().is_ok());
    }

    pub fn kill(&self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// This host as an edge host of the others.
    pub fn peer(&self) -> PeerSpec {
        PeerSpec { index: self.index, endpoint: self.mesh.endpoint, key: self.status().key, is_edge: true }
    }

    /// The entries that lead other hosts to a nic of this one.
    pub fn routes(&self, nic: &NicSpec) -> Vec<Entry> {
        let route = |address: &IpAddr| Entry::Route(RouteSpec { address: *address, peer: self.index });
        nic.addresses.iter().map(route).collect()
    }

    /// Sends an update as the next one.
    pub fn update(&self, update: RoutingUpdate) -> RoutingStatus {
        let mut entries = self.entries.borrow_mut();
        update.remove.iter().for_each(|key| drop(entries.remove(key)));
        entries.extend(update.put.iter().map(|entry| (entry.key(), entry.clone())));
        let number = self.number.get().unwrap_or(0) + 1;
        let base = self.number.replace(Some(number));
        self.netd.route(RoutingUpdate { base, number, ..update }).unwrap()
    }

    pub fn try_put(&self, entries: impl IntoIterator<Item = Entry>) -> RoutingStatus {
        self.update(RoutingUpdate { put: entries.into_iter().collect(), ..Default::default() })
    }

    #[track_caller]
    pub fn put(&self, entries: impl IntoIterator<Item = Entry>) {
        let status = self.try_put(entries);
        assert_eq!((status.number, status.problems), (self.number.get(), vec![]));
    }

    #[track_caller]
    pub fn remove(&self, keys: impl IntoIterator<Item = Key>) {
        let status = self.update(RoutingUpdate { remove: keys.into_iter().collect(), ..Default::default() });
        assert_eq!((status.number, status.problems), (self.number.get(), vec![]));
    }

    #[track_caller]
    pub fn send_all(&self) {
        self.number.set(None);
        self.put(self.entries.take().into_values());
    }

    pub fn status(&self) -> RoutingStatus {
        let number = self.number.get().unwrap_or(0);
        self.netd.route(RoutingUpdate { base: Some(number), number, ..Default::default() }).unwrap()
    }

    /// Ensures a network and a nic, and puts a computer behind the nic. It serves port 80 as `name`.
    pub fn guest(&self, name: &str, network: &NetworkSpec, nic: &NicSpec) -> Computer {
        self.netd.ensure_network(network).unwrap();
        let (guest, inner) = Computer::with_nic(network, nic);
        let ends = [self.netd.open_nic(nic).unwrap().into(), inner];
        ends.iter().for_each(offload);
        thread::spawn(move || pass_frames(&ends, None));
        guest.serve(80, name);
        guest
    }

    /// Its interfaces, routes, rules and permanent neighbours.
    pub fn network_state(&self) -> String {
        self.sh("{ ip -br link | cut -d' ' -f1; ip route show table all | grep -v 'table local'
                   ip rule; ip -6 rule; ip neigh show nud permanent; bridge fdb | grep dst || :; } | sort")
    }
}

impl Deref for Host {
    type Target = Computer;

    fn deref(&self) -> &Computer {
        &self.computer
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Lets a TAP pass what that of a Linux guest passes: missing checksums, and TCP frames above the MTU.
fn offload(tap: &File) {
    // TUNSETOFFLOAD, and TUN_F_CSUM to TUN_F_TSO_ECN.
    nix::ioctl_write_int_bad!(set, nix::request_code_write!(b'T', 208, 4));
    // SAFETY: the argument is a number.
    unsafe { set(tap.as_raw_fd(), 0xf) }.unwrap();
}

/// Does the work of a VMM until one of two TAPs is removed, or the other end of `stop` is closed.
pub fn pass_frames([a, b]: &[File; 2], stop: Option<BorrowedFd>) {
    let mut frame = vec![0; 70_000];
    loop {
        let ends = [a.as_fd(), b.as_fd()].into_iter().chain(stop);
        let mut ends: Vec<_> = ends.map(|end| PollFd::new(end, PollFlags::POLLIN)).collect();
        let _ = poll(&mut ends, PollTimeout::NONE);
        if ends.get(2).is_some_and(|stop| stop.any() == Some(true)) {
            return;
        }
        for (mut from, mut to) in [(a, b), (b, a)] {
            match from.read(&mut frame) {
                Ok(length) => drop(to.write_all(&frame[..length])),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return,
            }
        }
    }
}
