//! The routing of a host: what it must know about other hosts, their VMs, services and pool addresses.
//!
//! The routing is a set of entries with keys. The node sends all of them once, and then only differences.
//! Neither agent nor netd stores them. A netd that has just started leaves the kernel as it is until it has
//! all entries again.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

pub use crate::spec::{Access, PortRange};
use crate::spec::{PortSpec, Protocol, Subnet};

/// The number of a host in the mesh, from 1 on. Its tunnel addresses follow from it.
pub type MeshIndex = u16;
/// A public key of WireGuard.
pub type MeshKey = [u8; 32];

/// Length of the IPv4 prefix of the tunnel addresses.
pub const MESH_PREFIX: u8 = 18;
/// Highest [`MeshIndex`].
pub const MESH_INDEX_MAX: MeshIndex = 8190;
/// The device that has the tunnel addresses.
pub const VXLAN_DEVICE: &str = "bxm";
/// The TCP and UDP port at which a node answers the probes of other nodes, on its IPv4 tunnel address.
pub const PROBE_PORT: u16 = 18054;

/// A change of the routing. One without entries and with a `base` only asks for the [`RoutingStatus`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoutingUpdate {
    /// The `number` of the update before this one. If netd has another one, it changes nothing. Absent: `put`
    /// has all entries.
    pub base: Option<u64>,
    /// The number of the routing after this update.
    pub number: u64,
    /// New and changed entries.
    pub put: Vec<Entry>,
    /// Entries that no longer exist.
    pub remove: Vec<Key>,
    /// Only [`Self::send`] sets this. netd changes nothing until it has all parts.
    pub part: Option<Part>,
    /// How long this host may hold the pool addresses that it has after this update.
    #[serde(default)]
    pub lease: AddressLease,
    /// Asks for [`RoutingStatus::received`], whatever the `base` is.
    #[serde(default)]
    pub count_received: bool,
}

/// The place of a message among those of a large [`RoutingUpdate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Part {
    /// Its number, from 0 on.
    pub index: u32,
    /// Whether it completes the update.
    pub is_last: bool,
}

/// The reply to a [`RoutingUpdate`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingStatus {
    /// The number of netd's routing. If it is not that of the update, the node must send all entries.
    pub number: Option<u64>,
    /// The key of this host, if it has an encrypted tunnel.
    pub key: Option<MeshKey>,
    /// Whether the kernel has no WireGuard. netd checks this only while there is an [`Entry::Mesh`].
    pub lacks_wireguard: bool,
    /// Entries that are not in effect, each with the cause and the next step. netd tries them again.
    pub problems: Vec<(Key, String)>,
    /// The pool addresses that the kernel has, if netd has accepted the update and could read them.
    #[serde(default)]
    pub addresses: Option<HeldAddresses>,
    /// On request, the bytes that WireGuard has received from each peer. They include handshakes, so they
    /// also grow while only one direction works.
    #[serde(default)]
    pub received: Vec<(MeshIndex, u64)>,
}

/// One entry of the routing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    /// The tunnels of this host. Without this entry it has none.
    Mesh(MeshSpec),
    /// Another host.
    Peer(PeerSpec),
    /// A network whose packets may pass this host.
    Network(RoutedNetwork),
    /// An address of a VM on another host.
    Route(RouteSpec),
    /// Ports of this host that lead to a VM on another host.
    Port(RemotePort),
    /// A service.
    Service(ServiceSpec),
    /// An address of the LAN that this host holds.
    Address(PoolAddress),
}

/// What identifies an [`Entry`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Key {
    /// The only [`Entry::Mesh`].
    Mesh,
    /// The index of the other host.
    Peer(MeshIndex),
    /// The name of the network.
    Network(String),
    /// The address of the VM.
    Route(IpAddr),
    /// Protocol, address and first port of the host.
    Port(Protocol, Option<IpAddr>, u16),
    /// The IPv4 address of the service.
    Service(Ipv4Addr),
    /// The address of the LAN.
    Address(IpAddr),
}

impl Entry {
    /// Its key.
    pub fn key(&self) -> Key {
        match self {
            Self::Mesh(_) => Key::Mesh,
            Self::Peer(peer) => Key::Peer(peer.index),
            Self::Network(network) => Key::Network(network.name.clone()),
            Self::Route(route) => Key::Route(route.address),
            Self::Port(RemotePort { port, .. }) => Key::Port(port.protocol, port.address, port.host),
            Self::Service(service) => Key::Service(service.address),
            Self::Address(held) => Key::Address(held.address),
        }
    }
}

/// The tunnels of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MeshSpec {
    /// The index of this host.
    pub index: MeshIndex,
    /// The address at which other hosts reach this one. It may belong to a NAT gateway, or be a
    /// [linked](crate::linked) one.
    pub endpoint: IpAddr,
    /// First of the IPv4 tunnel addresses, with a prefix of [`MESH_PREFIX`] bits.
    pub range: Ipv4Addr,
    /// First of the IPv6 tunnel addresses, with a prefix of 64 bits.
    pub range6: Ipv6Addr,
    /// Whether VXLAN runs inside WireGuard.
    pub encrypted: bool,
    /// UDP port of VXLAN on all hosts.
    pub vxlan_port: u16,
    /// UDP port of WireGuard on all hosts.
    pub wireguard_port: u16,
}

impl MeshSpec {
    /// The IPv4 address of the VXLAN device of a host.
    pub fn address(&self, index: MeshIndex) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.range.to_bits() | u32::from(index))
    }

    /// The IPv6 address of the VXLAN device of a host.
    pub fn address6(&self, index: MeshIndex) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.range6.to_bits() | u128::from(index))
    }

    /// The address of the WireGuard device of a host, in the upper half of the range.
    pub fn wireguard_address(&self, index: MeshIndex) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.address(index).to_bits() | 1 << (31 - MESH_PREFIX))
    }
}

/// Another host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerSpec {
    /// Its index.
    pub index: MeshIndex,
    /// The address at which this host reaches it. It may be a [linked](crate::linked) one.
    pub endpoint: IpAddr,
    /// Its key. An encrypted mesh sends nothing to a host without one.
    pub key: Option<MeshKey>,
    /// Whether it passes connections of outside clients on. Their replies must return through it.
    pub is_edge: bool,
}

/// A network whose packets may pass this host. The host need not have a nic in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoutedNetwork {
    /// Its name, as in [`NetworkSpec`](crate::NetworkSpec).
    pub name: String,
    /// All its subnets.
    pub subnets: Vec<Subnet>,
    /// Other networks that may reach it. Those without an entry are ignored.
    pub allowed: Vec<Access>,
}

/// An address of a VM on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteSpec {
    /// The address.
    pub address: IpAddr,
    /// The host of the VM.
    pub peer: MeshIndex,
}

/// Ports of this host that lead to a VM on another host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemotePort {
    /// The ports.
    pub port: PortSpec,
    /// The addresses of the VM, at most one of each family.
    pub targets: Vec<IpAddr>,
}

/// Addresses and ports that lead to one of several VMs, on any host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceSpec {
    /// Its address in the network of its VMs. Whoever may reach them may use it.
    pub address: Ipv4Addr,
    /// Its IPv6 address in that network.
    pub address6: Option<Ipv6Addr>,
    /// Ports of this host that lead to the service.
    pub published: Vec<PortSpec>,
    /// The addresses of the VMs that get new connections, of both families. Each port of the service leads to
    /// the same port of a VM.
    pub backends: Vec<IpAddr>,
    /// The addresses of VMs that only keep the connections that they have.
    pub draining: Vec<IpAddr>,
}

/// An address of the LAN that this host holds for a VM or a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolAddress {
    /// The address.
    pub address: IpAddr,
    /// The address of the VM or the service, of the same family.
    pub target: IpAddr,
}

/// How long a host may hold its pool addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AddressLease {
    /// The node has no lease now. Addresses keep their lifetime, and none is added.
    #[default]
    Unknown,
    /// Until this moment, in milliseconds of CLOCK_BOOTTIME. So a delayed update does not extend it.
    Until(u64),
    /// Without an end, because the cluster has no other node.
    Endless,
}

/// The pool addresses of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldAddresses {
    /// Those that the kernel has.
    pub present: BTreeSet<IpAddr>,
    /// The lease of the update has an end, and so has each of them.
    pub expire: bool,
}
