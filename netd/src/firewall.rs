//! The packet filter as a value. Pure. [`Firewall::ruleset`] returns its text for nft, [`Firewall::read`]
//! parses nft's listings.
//!
//! Its tables are all named `blixard`. What differs between hosts is in sets, and nics are told apart by the
//! routes of the host and by the group of their interface. So neither the number of rules for a packet nor
//! the work for a new nic grows with the number of nics and networks, and the whole value can be read back.
//!
//! `table inet` drops packets of a guest that do not come from its own addresses, and decides who reaches
//! whom. `table arp` limits what guests add to the host's table of neighbours. `table bridge` exists while
//! there are nics on a bridge: those of VMs that started before nics were routed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use blixard_netd_api::routing::PortRange;
use blixard_netd_api::spec::bridge_name;
use blixard_netd_api::{NAMES_ADDRESS, NAMES_PORT, NicId, Protocol, Subnet};
use blixard_vmm_api::config::MacAddr;

mod access;
mod read;
mod rules;
mod set;

pub use access::{merged, ports_by_network};
use set::Set;
pub use set::TABLE;

use crate::naming::bridge_mac;

/// Family of the table for frames.
const BRIDGE: &str = "bridge";
/// Family of the table for packets.
const INET: &str = "inet";
/// Family of the table for ARP.
const ARP: &str = "arp";

/// The priority with which the table of the routing approves a packet. Unlike a mark, it means nothing to
/// other programs, and no tunnel carries it.
pub(crate) const APPROVED: &str = "6278:1";
/// The priority with which the table for outbound rules says that a rule names the destination.
pub(crate) const OPENED: &str = "6278:2";

/// Addresses where clouds give the credentials of a host to any process on it: link-local addresses (which
/// must not be routed anyway, RFC 3927 section 7), Alibaba, Azure, Oracle.
const CREDENTIALS4: [&str; 4] = ["169.254.0.0/16", "100.100.100.200", "168.63.129.16", "192.0.0.192"];
/// The same in IPv6: AWS (two), Google, Oracle, Scaleway, Akamai.
const CREDENTIALS6: [&str; 6] = [
    "fd00:ec2::254",
    "fd00:ec2::23",
    "fd20:ce::254",
    "fd00:c1::a9fe:a9fe",
    "fd00:42::42",
    "fd00:a9fe:a9fe::1",
];

/// The packet filter of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Firewall {
    /// Networks by the name of their bridge.
    pub networks: BTreeMap<String, NetworkRules>,
    /// Published ports of each nic that has some.
    pub published: BTreeMap<NicId, Ports>,
    /// Nics on a bridge.
    pub bridged: BTreeMap<NicId, NicRules>,
    /// UDP ports of the tunnels to other hosts.
    pub tunnels: BTreeSet<u16>,
}

/// Ports of the host and where they lead.
pub type Ports = BTreeMap<HostPort, SocketAddr>;

/// A port of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// Protocol.
    pub protocol: Protocol,
    /// Its number.
    pub port: u16,
    /// Address of the host. The unspecified one stands for all of its family.
    pub address: IpAddr,
}

/// Rules for the packets of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkRules {
    /// Group of its interfaces.
    pub group: u32,
    /// Whether its nics may leave the host, with its address.
    pub outbound: bool,
    /// Addresses of the gateway.
    pub gateways: BTreeSet<IpAddr>,
    /// Names of other networks from which its nics may be reached.
    pub allowed: BTreeSet<String>,
    /// Names of other networks from which only some ports may be reached. The ranges are [`merged`].
    pub allowed_ports: BTreeMap<String, Vec<PortRange>>,
}

/// The addresses from which a nic on a bridge may send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NicRules {
    /// Its hardware address.
    pub mac: MacAddr,
    /// Its addresses; the link-local one that follows from `mac` is always allowed and not listed.
    pub addresses: BTreeSet<IpAddr>,
}

/// The link-local address that follows from a hardware address (RFC 4291 appendix A).
pub fn link_local(mac: MacAddr) -> Ipv6Addr {
    let [a, b, c, d, e, g] = mac.0;
    let pair = |high: u8, low: u8| u16::from_be_bytes([high, low]);
    Ipv6Addr::new(0xfe80, 0, 0, 0, pair(a ^ 2, b), pair(c, 0xff), pair(0xfe, d), pair(e, g))
}

impl Firewall {
    /// Whether there is nothing to filter, so that no tables are needed.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The text that makes the kernel's tables equal to this value, in one transaction and whatever they
    /// contain. `forbidden` are ranges that no guest may reach, in addition to those where clouds keep
    /// credentials.
    pub fn ruleset(&self, forbidden: &[Subnet]) -> String {
        let mut text = String::new();
        for family in [BRIDGE, ARP, INET] {
            // Adding first makes deleting possible on a host where the table does not exist.
            text.push_str(&format!("add table {family} {TABLE}\ndelete table {family} {TABLE}\n"));
        }
        if self.is_empty() {
            return text;
        }
        let inet = rules::INET
            .replace("APPROVED", APPROVED)
            .replace("OPENED", OPENED)
            .replace("NAMES_ADDRESS", &NAMES_ADDRESS.to_string())
            .replace("NAMES_PORT", &NAMES_PORT.to_string());
        for (family, chains) in [(BRIDGE, rules::BRIDGE), (ARP, rules::ARP), (INET, inet.as_str())] {
            if family == BRIDGE && self.bridged.is_empty() {
                continue;
            }
            text.push_str(&format!("table {family} {TABLE} {{\n"));
            let sets = self.sets();
            sets.iter().filter(|set| set.family == family).for_each(|set| text.push_str(&set.to_string()));
            if family == INET {
                forbidden_sets(forbidden).iter().for_each(|set| text.push_str(&set.to_string()));
            }
            text.push_str(chains);
            text.push_str("}\n");
        }
        text
    }

    /// Like [`Self::ruleset`], for tables that are equal to `before`, with the same `forbidden`: only the
    /// difference.
    pub fn ruleset_after(&self, before: &Self, forbidden: &[Subnet]) -> String {
        if self.is_empty() || before.is_empty() || self.bridged.is_empty() != before.bridged.is_empty() {
            return self.ruleset(forbidden);
        }
        let (old, new) = (before.unlike(self).sets(), self.unlike(before).sets());
        let changes = old.iter().zip(&new).map(|(old, new)| old.difference(new));
        // Delete first, because an element may move from one nic to another.
        let (gone, added): (Vec<String>, Vec<String>) = changes.unzip();
        gone.concat() + &added.concat()
    }

    /// A copy without the nics that are the same in `other`. Networks stay, because they may share elements.
    fn unlike(&self, other: &Self) -> Self {
        Self {
            networks: self.networks.clone(),
            published: unlike(&self.published, &other.published),
            bridged: unlike(&self.bridged, &other.bridged),
            tunnels: self.tunnels.clone(),
        }
    }

    /// All sets of all tables, always in the same order.
    fn sets(&self) -> Vec<Set> {
        let mut sets: Vec<Set> = self.bridge_sets().into();
        sets.extend(self.near_sets());
        sets.extend(self.network_sets());
        sets.extend(self.gateway_sets());
        sets.extend(self.port_sets());
        sets.extend(self.access_sets());
        let mut tunnels = Set::new(INET, "tunnels", "type inet_service");
        self.tunnels.iter().for_each(|port| tunnels.add(port));
        sets.push(tunnels);
        sets
    }

    fn bridge_sets(&self) -> [Set; 4] {
        let mut macs = Set::new(BRIDGE, "macs", "type ifname . ether_addr");
        let mut v4 = Set::new(BRIDGE, "v4", "type ifname . ipv4_addr");
        let mut v6 = Set::new(BRIDGE, "v6", "type ifname . ipv6_addr");
        let mut targets = Set::new(BRIDGE, "targets", "typeof iifname . @th,64,128");
        for (id, nic) in &self.bridged {
            macs.pair(id, nic.mac);
            let own = IpAddr::V6(link_local(nic.mac));
            for address in nic.addresses.iter().chain([&own]) {
                match address {
                    IpAddr::V4(address) => v4.pair(id, address),
                    IpAddr::V6(address) => {
                        v6.pair(id, address);
                        targets.pair(id, target(*address));
                    }
                }
            }
        }
        [macs, v4, v6, targets]
    }

    /// Where nics on bridges are, and for whom their neighbours and the bridges answer themselves.
    fn near_sets(&self) -> [Set; 4] {
        let mut bridged4 = Set::new(INET, "bridged4", "type ipv4_addr");
        let mut bridged6 = Set::new(INET, "bridged6", "type ipv6_addr");
        let mut near = Set::new(INET, "near", "typeof @th,64,128");
        let mut routers = Set::new(INET, "routers", "type ether_addr");
        for nic in self.bridged.values() {
            let own = IpAddr::V6(link_local(nic.mac));
            for address in nic.addresses.iter().chain([&own]) {
                match address {
                    IpAddr::V4(address) => bridged4.add(address),
                    IpAddr::V6(address) => {
                        bridged6.add(address);
                        near.add(target(*address));
                    }
                }
            }
        }
        for (bridge, network) in &self.networks {
            let mac = bridge_mac(network_of(bridge));
            routers.add(mac);
            near.add(target(link_local(mac)));
            for gateway in &network.gateways {
                if let IpAddr::V6(gateway) = gateway {
                    near.add(target(*gateway));
                }
            }
        }
        [bridged4, bridged6, near, routers]
    }

    fn network_sets(&self) -> [Set; 3] {
        let mut networks = Set::new(INET, "networks", "type ifname . devgroup");
        let mut outbound = Set::new(INET, "outbound", "type devgroup");
        let mut reaches = Set::new(INET, "reaches", "type devgroup . devgroup");
        for (bridge, network) in &self.networks {
            let group = network.group;
            networks.pair(bridge, group);
            if network.outbound {
                outbound.add(group);
            }
            let allowed = network.allowed.iter().filter_map(|name| self.networks.get(&bridge_name(name)));
            for from in allowed.chain([network]) {
                reaches.add(format_args!("{} . {group}", from.group));
            }
        }
        [networks, outbound, reaches]
    }

    fn gateway_sets(&self) -> [Set; 6] {
        let mut gateways4 = Set::new(INET, "gateways4", "type ipv4_addr");
        let mut gateways6 = Set::new(INET, "gateways6", "type ipv6_addr");
        let mut own4 = Set::new(INET, "own4", "type devgroup . ipv4_addr");
        let mut own6 = Set::new(INET, "own6", "type devgroup . ipv6_addr");
        // An option with the gateway's hardware address (RFC 4861 section 4.6.1), in two words.
        let mut high = Set::new(INET, "router_high", "typeof meta iifgroup : icmpv6 mtu");
        let mut low = Set::new(INET, "router_low", "typeof meta iifgroup : icmpv6 mtu");
        for (bridge, network) in &self.networks {
            let group = network.group;
            let [a, b, c, d, e, f] = bridge_mac(network_of(bridge)).0;
            high.add(format_args!("{group} : {}", u32::from_be_bytes([2, 1, a, b])));
            low.add(format_args!("{group} : {}", u32::from_be_bytes([c, d, e, f])));
            for gateway in &network.gateways {
                let (all, own) = match gateway {
                    IpAddr::V4(_) => (&mut gateways4, &mut own4),
                    IpAddr::V6(_) => (&mut gateways6, &mut own6),
                };
                all.add(gateway);
                own.add(format_args!("{group} . {gateway}"));
            }
        }
        [gateways4, gateways6, own4, own6, high, low]
    }

    fn port_sets(&self) -> [Set; 6] {
        let mut publishers4 = Set::new(INET, "publishers4", "type ifname . ipv4_addr");
        let mut publishers6 = Set::new(INET, "publishers6", "type ifname . ipv6_addr");
        let mut all4 = Set::new(INET, "ports4", "type inet_proto . inet_service : ipv4_addr . inet_service");
        let mut all6 = Set::new(INET, "ports6", "type inet_proto . inet_service : ipv6_addr . inet_service");
        let mut at4 = Set::new(
            INET,
            "ports4at",
            "type ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service",
        );
        let mut at6 = Set::new(
            INET,
            "ports6at",
            "type ipv6_addr . inet_proto . inet_service : ipv6_addr . inet_service",
        );
        for (nic, ports) in &self.published {
            for (HostPort { protocol, port, address }, to) in ports {
                let (publishers, all, at) = match to {
                    SocketAddr::V4(_) => (&mut publishers4, &mut all4, &mut at4),
                    SocketAddr::V6(_) => (&mut publishers6, &mut all6, &mut at6),
                };
                publishers.pair(nic, to.ip());
                let number = protocol_number(*protocol);
                let rest = format!("{number} . {port} : {} . {}", to.ip(), to.port());
                if address.is_unspecified() {
                    all.add(rest);
                } else {
                    at.add(format_args!("{address} . {rest}"));
                }
            }
        }
        [publishers4, publishers6, all4, all6, at4, at6]
    }
}

/// The entries that `other` has not, or with another value.
fn unlike<K: Ord + Clone, V: PartialEq + Clone>(
    all: &BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
) -> BTreeMap<K, V> {
    let unlike = all.iter().filter(|(key, value)| other.get(*key) != Some(value));
    unlike.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// The target of a neighbour solicitation as a number, because nft has no address at that place.
fn target(address: Ipv6Addr) -> String {
    format!("{:#034x}", address.to_bits())
}

/// Number of a protocol in an IP header.
fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
    }
}

/// The name of a network from the name of its bridge.
pub(crate) fn network_of(bridge: &str) -> &str {
    bridge.trim_prefix("bx-")
}

/// Addresses that no guest may reach, of both families.
fn forbidden_sets(more: &[Subnet]) -> [Set; 2] {
    let set = |name, kind, known: &[&str], v4: bool| {
        let mut set = Set::new(INET, name, kind);
        set.elements = known.iter().map(|range| (*range).to_owned()).collect();
        set.elements.extend(more.iter().filter(|r| r.gateway.is_ipv4() == v4).map(Subnet::to_string));
        set
    };
    [
        set("forbidden4", "type ipv4_addr\n    flags interval\n    auto-merge", &CREDENTIALS4, true),
        set("forbidden6", "type ipv6_addr\n    flags interval\n    auto-merge", &CREDENTIALS6, false),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn addresses(texts: [&str; 2]) -> BTreeSet<IpAddr> {
        texts.map(|text| text.parse().unwrap()).into()
    }

    /// A network with a nic that publishes a port, and a nic on the bridge.
    fn sample() -> Firewall {
        let mut sample = Firewall::default();
        let network = NetworkRules {
            group: 77,
            outbound: true,
            gateways: addresses(["10.88.0.1", "fd88::1"]),
            ..NetworkRules::default()
        };
        sample.networks.insert("bx-default".into(), network);
        let port = HostPort { protocol: Protocol::Tcp, port: 8080, address: "0.0.0.0".parse().unwrap() };
        let ports = [(port, "10.88.0.11:80".parse().unwrap())].into();
        sample.published.insert("bxv0000000001-0".parse().unwrap(), ports);
        let rules = NicRules {
            mac: MacAddr([0x52, 0x54, 0, 0, 0, 2]),
            addresses: addresses(["10.88.0.12", "fd88::12"]),
        };
        sample.bridged.insert("bxv0000000002-0".parse().unwrap(), rules);
        sample
    }

    #[test]
    fn the_ruleset_of_two_nics_is_the_one_in_the_tests_folder() {
        assert_eq!(sample().ruleset(&[]), include_str!("../tests/two_nics.nft"));
    }

    #[test]
    fn an_empty_firewall_leaves_no_table() {
        let text = Firewall::default().ruleset(&[]);
        for family in [BRIDGE, ARP, INET] {
            assert!(text.contains(&format!("delete table {family} blixard")));
        }
        assert!(!text.contains('{'));
        assert_eq!(Firewall::default().ruleset_after(&sample(), &[]), text);
    }

    #[test]
    fn guests_cannot_reach_cloud_metadata_or_addresses_that_the_operator_forbids() {
        let range = |text: &str, prefix| Subnet { gateway: text.parse().unwrap(), prefix };
        let text = sample().ruleset(&[range("192.0.2.0", 24), range("2001:db8::", 32)]);
        let set = |name: &str| {
            let set = text.split(&format!("set {name} {{")).nth(1).unwrap();
            set.split('}').next().unwrap().to_owned()
        };
        for (name, addresses) in [
            ("forbidden4", ["169.254.0.0/16", "100.100.100.200", "168.63.129.16", "192.0.2.0/24"]),
            ("forbidden6", ["fd00:ec2::254", "fd20:ce::254", "fd00:c1::a9fe:a9fe", "2001:db8::/32"]),
        ] {
            for address in addresses {
                assert!(set(name).contains(&format!(" {address},")), "{name} has no {address}: {text}");
            }
            assert!(text.contains(&format!("daddr @{name} drop")));
        }
    }

    #[test]
    fn an_update_of_the_ruleset_has_only_the_differences() {
        let before = sample();
        let mut after = before.clone();
        let (id, ports) = after.published.pop_first().unwrap();
        after.published.insert("bxv0000000003-0".parse().unwrap(), ports);
        let text = after.ruleset_after(&before, &[]);
        assert_eq!(
            text,
            format!(
                "delete element inet blixard publishers4 {{ \"{id}\" . 10.88.0.11 }}\n\
                 add element inet blixard publishers4 {{ \"bxv0000000003-0\" . 10.88.0.11 }}\n"
            )
        );
        after.published.clear();
        let text = after.ruleset_after(&before, &[]);
        assert!(text.contains("delete element inet blixard ports4 { 6 . 8080 }\n"), "{text}");
        assert_eq!(before.ruleset_after(&before, &[]), "");
    }

    #[test]
    fn a_network_is_reachable_from_itself_and_from_allowed_networks() {
        let mut firewall = sample();
        let shop = NetworkRules {
            group: 78,
            allowed: ["default".into(), "gone".into()].into(),
            ..NetworkRules::default()
        };
        firewall.networks.insert("bx-shop".into(), shop);
        let [_, _, reaches] = firewall.network_sets();
        assert_eq!(reaches.elements, ["77 . 77", "77 . 78", "78 . 78"].map(str::to_owned).into());
    }

    #[test]
    fn the_link_local_address_matches_that_of_the_guest() {
        let mac = MacAddr([0x52, 0x54, 0, 0x12, 0x34, 0x56]);
        assert_eq!(link_local(mac), "fe80::5054:ff:fe12:3456".parse::<Ipv6Addr>().unwrap());
    }

    #[test]
    fn foreign_entries_in_a_listing_are_ignored() {
        let listing = |name: &str, elements: Value| serde_json::json!({"nftables": [{"metainfo": {}}, {"set": {"name": name, "elem": elements}}, {"rule": {}}]});
        let pair = |a: &str, b: &str| serde_json::json!({"concat": [a, b]});
        let macs = serde_json::json!([
            pair("eth0", "52:54:00:00:00:01"),
            pair("bxv0000000001-0", "nonsense"),
            pair("bxv0000000002-0", "52:54:00:00:00:02"),
            "bxv0000000003-0",
            {"concat": ["bxv0000000004-0"]},
            7,
        ]);
        let found = Firewall::read(Some(&listing("macs", macs)), Some(&Value::Null));
        let ids: Vec<String> = found.bridged.keys().map(NicId::to_string).collect();
        assert_eq!(ids, ["bxv0000000002-0"]);
        for elements in
            [serde_json::json!([pair("bx-a", "10.0.0.1")]), serde_json::json!([[1, 2], [pair("a", "b")]])]
        {
            for name in ["networks", "ports4", "ports6at", "reaches", "own4"] {
                assert!(Firewall::read(None, Some(&listing(name, elements.clone()))).is_empty());
            }
        }
    }
}
