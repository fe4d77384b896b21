//! What the kernel must have for an entry of the routing: routes, rules, neighbours and peers. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use blixard_netd_api::Subnet;
use blixard_netd_api::linked::{LOCAL_PORT, is_linked};
use blixard_netd_api::routing::{Entry, MESH_INDEX_MAX, MESH_PREFIX, MeshIndex, MeshKey, MeshSpec, PeerSpec};

use super::mac;
use super::marks::{Marks, PASSED};
use super::uplink::{Uplink, first_address};
use crate::naming::VXLAN;

/// RT_TABLE_MAIN.
pub const MAIN: u32 = 254;
/// The table with the routes to remote VMs. That of an edge host has this number plus its index.
const REMOTE: u32 = 6_278_000;
/// The metric of routes in netd's tables.
const USUAL: u32 = 1;
/// The metric of a route to a whole network. The route over its bridge, if there is one, has a lower one.
const FALLBACK: u32 = 2_000_006_278;
/// The metric of routes that refuse packets. They need no device, so they stay when the tunnels are lost.
const BARRIER: u32 = FALLBACK + 1;
/// The priority of the rule that drops what the packet filter has not checked.
const RULE_UNCHECKED: u32 = 619;
/// The priority of the first rule that chooses a route.
const RULE_FIRST: u32 = 620;
const RULE_EDGE: u32 = RULE_FIRST + 2;
/// The priority of the last rule of the mesh.
const RULE_REMOTE: u32 = RULE_FIRST + 3;
/// The last priority that netd reserves. Its rules keep routes of the main table, because an operator's table
/// has none to guests or containers.
pub const RULE_NEARBY: u32 = RULE_REMOTE + 1;
/// No host has this index, so the VXLAN device drops what is sent there. A route without a gateway would do
/// the same, but would add a neighbour entry for each address that a guest tries.
pub const NOWHERE: MeshIndex = 0;
/// Seconds between the packets that keep the entry of a NAT gateway alive.
const KEEPALIVE: u16 = 25;

/// A place in the kernel's tables. The kernel has at most one [`Value`] there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// A peer of the WireGuard device.
    Peer(MeshKey),
    /// A forwarding entry of the VXLAN device.
    Forward([u8; 6]),
    /// A neighbour of the VXLAN device.
    Neighbour(IpAddr),
    Route {
        table: u32,
        to: IpAddr,
        prefix: u8,
        metric: u32,
    },
    Rule(Box<Rule>),
}

/// What is in a [`Slot`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value {
    Peer {
        address: IpAddr,
        endpoint: SocketAddr,
        keepalive: u16,
    },
    /// Where a route or a forwarding entry leads.
    Next {
        address: Option<IpAddr>,
        device: Option<u32>,
    },
    Mac([u8; 6]),
    Unreachable,
    /// There is a rule, or something that netd would not write.
    Present,
}

/// A rule of policy routing. Zero and empty fields are not set. Without `table` and `goto` it drops packets.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub is_ipv6: bool,
    pub priority: u32,
    pub input: String,
    pub mark: u32,
    pub mask: u32,
    pub table: u32,
    /// The priority at which the search continues.
    pub goto: u32,
    /// The search continues if the table has only a default route.
    pub skips_default: bool,
    /// The destinations: the first address and the length of the prefix.
    pub to: Option<(IpAddr, u8)>,
}

/// A slot with its value.
pub type Item = (Slot, Value);

/// The numbers of the devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Devices {
    pub vxlan: u32,
    pub wireguard: Option<u32>,
    /// Whether the tunnels can send to a program on this host.
    pub reach_link: bool,
}

/// Everything besides an entry that decides about its items.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    pub spec: MeshSpec,
    pub uplink: Uplink,
    pub marks: Marks,
    /// Without devices there are only barriers.
    pub devices: Option<Devices>,
}

impl Layout {
    /// The items of an entry, or the reason why it cannot have any.
    pub fn items(&self, entry: &Entry) -> Result<Vec<Item>, String> {
        let mut items = Vec::new();
        match entry {
            Entry::Mesh(_) => self.own(&mut items),
            Entry::Peer(peer) => self.peer(peer, &mut items)?,
            Entry::Network(network) => {
                for subnet in &network.subnets {
                    self.uplink.refuse_overlap(*subnet)?;
                    items.push(barrier(MAIN, *subnet));
                    items.extend(self.via(NOWHERE, MAIN, *subnet, FALLBACK));
                }
            }
            Entry::Route(route) => {
                self.uplink.refuse_overlap(single(route.address))?;
                items.extend(self.via(route.peer, REMOTE, single(route.address), USUAL));
            }
            Entry::Port(_) | Entry::Service(_) | Entry::Address(_) => {}
        }
        items.retain(|(slot, _)| self.uplink.has_ipv6 || !slot.is_ipv6());
        Ok(items)
    }

    fn own(&self, items: &mut Vec<Item>) {
        let [range, range6] = ranges(&self.spec);
        items.extend([barrier(MAIN, range), barrier(MAIN, range6)]);
        let Some(Devices { vxlan, wireguard, .. }) = self.devices else { return };
        let half = |first: Ipv4Addr| Subnet { gateway: first.into(), prefix: MESH_PREFIX + 1 };
        let over =
            |device, to| (route(REMOTE, to, USUAL), Value::Next { address: None, device: Some(device) });
        items.extend([over(vxlan, half(self.spec.range)), over(vxlan, range6)]);
        items.extend(wireguard.map(|device| over(device, half(self.spec.wireguard_address(0)))));

        // The device's filter must let these packets pass, because their mark replaces that of the outer one.
        let unchecked = Rule { input: VXLAN.into(), mark: PASSED, mask: u32::MAX, ..Rule::default() };
        items.extend(both(Rule { priority: RULE_UNCHECKED, ..unchecked }));

        // The kernel tries rules one by one, so packets without a mark skip those of the edge hosts. A
        // client's packet has the mark too, but must not return into the tunnel.
        let skip = Rule { goto: RULE_REMOTE, ..Rule::default() };
        items.extend(both(Rule { priority: RULE_FIRST, mask: self.marks.flag(), ..skip.clone() }));
        items.extend(both(Rule { priority: RULE_FIRST + 1, input: VXLAN.into(), ..skip }));
        items.extend(both(Rule { priority: RULE_REMOTE, table: REMOTE, ..Rule::default() }));
    }

    fn peer(&self, peer: &PeerSpec, items: &mut Vec<Item>) -> Result<(), String> {
        let (spec, index, endpoint) = (&self.spec, peer.index, peer.endpoint);
        if index == spec.index {
            return Err(format!("index: {index} belongs to this host"));
        }
        let Some(devices) = self.devices else { return Ok(()) };
        if is_linked(endpoint) && !devices.reach_link {
            return Err(
                "without encryption, a tunnel to a host behind NAT needs Linux 6.5; upgrade this host's \
                        kernel, or encrypt the mesh with `blixard cluster mesh --encrypted`"
                    .into(),
            );
        }
        let address = if spec.encrypted {
            let address = spec.wireguard_address(index).into();
            let port = if is_linked(endpoint) { LOCAL_PORT } else { spec.wireguard_port };
            let endpoint = SocketAddr::new(endpoint, port);
            let keepalive = if self.uplink.has_endpoint { 0 } else { KEEPALIVE };
            items.extend(peer.key.map(|key| (Slot::Peer(key), Value::Peer { address, endpoint, keepalive })));
            address
        } else if endpoint.is_ipv4() == spec.endpoint.is_ipv4() {
            endpoint
        } else {
            return Err(format!(
                "an unencrypted tunnel cannot lead from {} to {endpoint}; give all nodes addresses of one \
                 IP version, or encrypt the mesh",
                spec.endpoint
            ));
        };
        // The entry names the WireGuard device, so no route can lead its packets elsewhere.
        items.push((
            Slot::Forward(mac(index).0),
            Value::Next { address: Some(address), device: devices.wireguard },
        ));
        for all in [ALL4, ALL6] {
            items.push((Slot::Neighbour(self.gateway(index, all)), Value::Mac(mac(index).0)));
        }
        if peer.is_edge {
            let table = REMOTE + u32::from(index);
            for all in [ALL4, ALL6] {
                items.push(barrier(table, all));
                items.extend(self.via(index, table, all, USUAL));
            }
            let (mark, mask) = (self.marks.of(index), self.marks.mask());
            items.extend(both(Rule { priority: RULE_EDGE, mark, mask, table, ..Rule::default() }));
        }
        Ok(())
    }

    fn via(&self, peer: MeshIndex, table: u32, to: Subnet, metric: u32) -> Option<Item> {
        let next = Value::Next { address: Some(self.gateway(peer, to)), device: Some(self.devices?.vxlan) };
        Some((route(table, to, metric), next))
    }

    fn gateway(&self, peer: MeshIndex, to: Subnet) -> IpAddr {
        if to.gateway.is_ipv4() { self.spec.address(peer).into() } else { self.spec.address6(peer).into() }
    }
}

impl Slot {
    pub fn is_ipv6(&self) -> bool {
        match self {
            Self::Neighbour(address) | Self::Route { to: address, .. } => address.is_ipv6(),
            Self::Rule(rule) => rule.is_ipv6,
            Self::Peer(_) | Self::Forward(_) => false,
        }
    }

    /// Whether it is reserved for the mesh.
    pub fn is_ours(&self) -> bool {
        let tables = REMOTE..=REMOTE + u32::from(MESH_INDEX_MAX);
        match self {
            Self::Route { table: MAIN, metric, .. } => [FALLBACK, BARRIER].contains(metric),
            Self::Route { table, .. } => tables.contains(table),
            Self::Rule(rule) if rule.priority == RULE_UNCHECKED && rule.input == VXLAN => true,
            Self::Rule(rule) => rule.goto == RULE_REMOTE || tables.contains(&rule.table),
            Self::Peer(_) | Self::Forward(_) | Self::Neighbour(_) => true,
        }
    }
}

const ALL4: Subnet = Subnet { gateway: IpAddr::V4(Ipv4Addr::UNSPECIFIED), prefix: 0 };
const ALL6: Subnet = Subnet { gateway: IpAddr::V6(Ipv6Addr::UNSPECIFIED), prefix: 0 };

/// The tunnel addresses of all hosts.
pub fn ranges(spec: &MeshSpec) -> [Subnet; 2] {
    [
        Subnet { gateway: spec.range.into(), prefix: MESH_PREFIX },
        Subnet { gateway: spec.range6.into(), prefix: 64 },
    ]
}

/// The subnet that has only this address.
pub fn single(address: IpAddr) -> Subnet {
    Subnet { gateway: address, prefix: crate::routes::bits(address) }
}

fn route(table: u32, to: Subnet, metric: u32) -> Slot {
    Slot::Route { table, to: first_address(to), prefix: to.prefix, metric }
}

fn barrier(table: u32, to: Subnet) -> Item {
    (route(table, to, BARRIER), Value::Unreachable)
}

fn both(rule: Rule) -> [Item; 2] {
    [false, true].map(|is_ipv6| (Slot::Rule(Box::new(Rule { is_ipv6, ..rule.clone() })), Value::Present))
}
