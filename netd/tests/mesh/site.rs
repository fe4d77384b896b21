//! The hosts and guests with which the tests of the packet filter begin.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicU64, Ordering};

use blixard_netd_api::routing::{Entry, RemotePort, ServiceSpec};
use blixard_netd_api::{NetworkSpec, PortSpec, Protocol};

use crate::hosts::{Computer, Host, SILENCE, connect, hosts};
use crate::support::{network, nic};

/// Three hosts in a mesh with two networks, and a computer at 192.0.2.100.
pub struct Site {
    pub hosts: [Host; 3],
    pub shop: NetworkSpec,
    pub blog: NetworkSpec,
    pub outside: Computer,
}

impl Site {
    pub fn new() -> Option<Self> {
        let hosts = hosts()?;
        let shop = network("shop", &["10.88.0.1/24", "fd88::1/64", "10.90.0.1/24"], true);
        let blog = network("blog", &["10.89.0.1/24", "fd89::1/64"], true);
        connect(&hosts.each_ref(), &[&shop, &blog]);
        Some(Self { hosts, shop, blog, outside: Computer::on_lan(100) })
    }

    /// A guest with the name N and the address 10.NET.0.N, to which all hosts have routes.
    pub fn guest(&self, host: &Host, net: u8, n: u8) -> Computer {
        let (network, net6) = if net == 89 { (&self.blog, 89) } else { (&self.shop, 88) };
        let nic = nic(n, &network.name, &[&format!("10.{net}.0.{n}"), &format!("fd{net6}::{n}")]);
        let others = self.hosts.iter().filter(|other| other.index != host.index);
        others.for_each(|other| other.put(host.routes(&nic)));
        host.guest(&n.to_string(), network, &nic)
    }

    pub fn put(&self, entry: &Entry) {
        self.hosts.iter().for_each(|host| host.put([entry.clone()]));
    }
}

/// A port of all addresses of a host that leads to port 80.
pub fn port(protocol: Protocol, host: u16) -> PortSpec {
    PortSpec { protocol, address: None, host, nic: 80, count: 1 }
}

/// Has a port lead to the guest 11 of `shop`.
pub fn remote(port: PortSpec) -> Entry {
    Entry::Port(RemotePort { port, targets: ["10.88.0.11", "fd88::11"].map(|a| a.parse().unwrap()).into() })
}

/// The service at 10.88.0.200, fd88::200 and the port 9090, with these guests of `shop`.
pub fn service(backends: &[u8], draining: &[u8]) -> ServiceSpec {
    let both = |n: &u8| [format!("10.88.0.{n}"), format!("fd88::{n}")].map(|a| a.parse().unwrap());
    ServiceSpec {
        address: "10.88.0.200".parse().unwrap(),
        address6: "fd88::200".parse().ok(),
        published: vec![port(Protocol::Tcp, 9090), port(Protocol::Udp, 9090)],
        backends: backends.iter().flat_map(both).collect(),
        draining: draining.iter().flat_map(both).collect(),
    }
}

/// A socket for both families that waits for [`SILENCE`].
pub fn socket(computer: &Computer, port: u16) -> UdpSocket {
    let socket = computer.enter(|| UdpSocket::bind(("::", port)).unwrap());
    socket.set_read_timeout(Some(SILENCE)).unwrap();
    socket
}

/// Whether a datagram arrives. No reply is needed for that.
pub fn arrives(sender: &UdpSocket, to: &str, receiver: &UdpSocket) -> bool {
    // Earlier datagrams may arrive late, so each has a number.
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let (sent, mut received) = (NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes(), [0; 8]);
    sender.send_to(&sent, to).unwrap();
    while let Ok(length) = receiver.recv(&mut received) {
        if received[..length] == sent {
            return true;
        }
    }
    false
}

/// Counts packets at a hook, after the filter of netd. Returns the function that reads the counter.
pub fn count<'a>(computer: &'a Computer, hook: &'a str, packets: &str) -> impl Fn() -> u32 + use<'a> {
    computer.sh(&format!(
        "nft 'add table inet seen; add chain inet seen {hook} {{ type filter hook {hook} priority 50; }}
              add rule inet seen {hook} {packets} counter'"
    ));
    move || {
        let listing = computer.sh(&format!("nft list chain inet seen {hook}"));
        listing.split(' ').skip_while(|word| *word != "packets").nth(1).unwrap().parse().unwrap()
    }
}
