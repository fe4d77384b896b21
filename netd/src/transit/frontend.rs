//! Frontends: addresses and ports that lead to one of several VMs. Pure.
//!
//! A new connection takes two lookups in hash tables. The first finds the chain for the frontend's number of
//! backends. That chain draws a number, and looks up the backend.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use blixard_netd_api::routing::ServiceSpec;
use blixard_netd_api::{PortSpec, Protocol};

use super::{element, version};
use crate::firewall::HostPort;
use crate::ports;
use crate::table::Item;

/// Most pairs of a published port and a backend for one service, over both address families.
const PAIRS_MAX: usize = 1 << 18;

/// What a client connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frontend {
    /// The address of a service, for the host and for guests that may reach its network.
    Service(IpAddr),
    /// A pool address, for everybody.
    Pool(IpAddr),
    /// A port of the host, for everybody.
    Port(HostPort),
}

/// Where a frontend leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The address of the service or the VM.
    pub address: IpAddr,
    /// The port of the VMs, if the frontend is a port.
    pub port: Option<u16>,
    /// The VMs that get new connections.
    pub backends: Arc<BTreeSet<IpAddr>>,
    /// Those, and the VMs that only keep their connections.
    pub kept: Arc<BTreeSet<IpAddr>>,
}

impl Target {
    /// One VM.
    pub fn vm(address: IpAddr) -> Self {
        let backends = Arc::new(BTreeSet::from([address]));
        Self { address, port: None, kept: Arc::clone(&backends), backends }
    }

    /// A service, once for each of its address families.
    pub fn service(spec: &ServiceSpec) -> Vec<Self> {
        let target = |address: IpAddr| {
            let fits = |vm: &&IpAddr| vm.is_ipv4() == address.is_ipv4();
            let backends = Arc::new(spec.backends.iter().filter(fits).copied().collect());
            let kept = Arc::new(spec.backends.iter().chain(&spec.draining).filter(fits).copied().collect());
            Self { address, port: None, backends, kept }
        };
        [spec.address.into()].into_iter().chain(spec.address6.map(IpAddr::V6)).map(target).collect()
    }

    /// Whether a connection may stay with this VM and port.
    pub fn keeps(&self, vm: SocketAddr) -> bool {
        self.kept.contains(&vm.ip()) && self.port.is_none_or(|port| port == vm.port())
    }
}

/// The frontends of published ports. `targets` has at most one for each address family.
///
/// # Errors
/// What is wrong with the ports.
pub fn published(ranges: &[PortSpec], targets: &[Target]) -> Result<Vec<(Frontend, Target)>, String> {
    let addresses: Vec<IpAddr> = targets.iter().map(|target| target.address).collect();
    let frontend = |(port, to): (HostPort, SocketAddr)| {
        let target = targets.iter().find(|target| target.address == to.ip())?;
        Some((Frontend::Port(port), Target { port: Some(to.port()), ..target.clone() }))
    };
    let all: Vec<_> = ports::leading_to(ranges, &addresses)?.into_iter().filter_map(frontend).collect();
    if all.iter().map(|(_, target)| target.backends.len()).sum::<usize>() > PAIRS_MAX {
        return Err(format!(
            "the service has more than {PAIRS_MAX} pairs of a published port and an address of a VM; publish \
             fewer ports, or give it a pool address"
        ));
    }
    Ok(all)
}

/// A kind of frontend, with its two maps for each family. TCP and UDP have their own, because nft cannot add
/// a rule for an existing map whose values are of the type of `th dport`.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    name: &'static str,
    key: &'static str,
    value: &'static str,
}

impl Kind {
    const SERVICE: Self = Self { name: "service", key: "$ip daddr", value: "$ip daddr" };
    const POOL: Self = Self { name: "pool", ..Self::SERVICE };
    const TCP: Self = Self { name: "tcp_any", key: "tcp dport", value: "$ip daddr . tcp dport" };
    const UDP: Self = Self { name: "udp_any", key: "udp dport", value: "$ip daddr . udp dport" };
    const TCP_AT: Self = Self { name: "tcp_at", key: Self::TCP.value, ..Self::TCP };
    const UDP_AT: Self = Self { name: "udp_at", key: Self::UDP.value, ..Self::UDP };
    /// All kinds.
    pub const ALL: [Self; 6] = [Self::SERVICE, Self::POOL, Self::TCP, Self::UDP, Self::TCP_AT, Self::UDP_AT];

    /// The declarations of its maps, in the notation of `rules.rs`.
    pub fn maps(self) -> String {
        let Self { name, key, value } = self;
        format!(
            "map {name}$v {{ typeof {key} : verdict; }}\n\
             map {name}$v_to {{ typeof {key} . numgen random mod 2 : {value}; }}\n"
        )
    }
}

impl Frontend {
    /// The port of the host, if it is one.
    pub fn port(self) -> Option<HostPort> {
        if let Self::Port(port) = self { Some(port) } else { None }
    }

    /// The address, if all of its ports belong to this frontend.
    pub fn address(self) -> Option<IpAddr> {
        if let Self::Service(address) | Self::Pool(address) = self { Some(address) } else { None }
    }

    fn key(self) -> (Kind, String) {
        match self {
            Self::Service(address) => (Kind::SERVICE, address.to_string()),
            Self::Pool(address) => (Kind::POOL, address.to_string()),
            Self::Port(HostPort { protocol, port, address }) => match (protocol, address.is_unspecified()) {
                (Protocol::Tcp, true) => (Kind::TCP, port.to_string()),
                (Protocol::Udp, true) => (Kind::UDP, port.to_string()),
                (Protocol::Tcp, false) => (Kind::TCP_AT, format!("{address} . {port}")),
                (Protocol::Udp, false) => (Kind::UDP_AT, format!("{address} . {port}")),
            },
        }
    }

    /// What the table needs for this frontend.
    pub fn items(self, target: &Target) -> Vec<Item> {
        let ((kind, key), count) = (self.key(), target.backends.len());
        let map = format!("{}{}", kind.name, version(target.address));
        let ip = if target.address.is_ipv4() { "ip" } else { "ip6" };
        let name = format!("{map}_of_{count}");
        let rules = match count {
            0 => "goto refuse".to_owned(),
            _ => format!(
                "dnat {ip} to {} . numgen random mod {count} map @{map}_to",
                kind.key.replace("$ip", ip)
            ),
        };
        let port = target.port.map(|port| format!(" . {port}")).unwrap_or_default();
        let backend =
            |(number, vm)| Item::element(format!("{map}_to"), format!("{key} . {number} : {vm}{port}"));
        let mut items: Vec<Item> = target.backends.iter().enumerate().map(backend).collect();
        items.extend([Item::element(map, format!("{key} : goto {name}")), Item::Chain { name, rules }]);
        if let Some(address) = self.address() {
            let set = if matches!(self, Self::Pool(_)) { "held" } else { "private" };
            items.push(element(set, address, address));
        }
        items.extend(target.backends.iter().map(|vm| element("backends", *vm, format!("{vm} . {vm}"))));
        items
    }
}
