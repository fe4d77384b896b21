//! Reads the packet filter back from the output of `nft -j list table` (libnftables-json(5)).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use blixard_netd_api::routing::PortRange;
use blixard_netd_api::{NicId, Protocol};
use serde_json::Value;

use super::access::{BLOCK, merged};
use super::{Firewall, HostPort, NetworkRules, NicRules, Ports, link_local, network_of};

impl Firewall {
    /// Reads the tables from their listings; `None` where there is no such table. Entries that are not ours
    /// are ignored, so the next [`Self::ruleset`] removes them.
    pub fn read(bridge: Option<&Value>, inet: Option<&Value>) -> Self {
        Self {
            networks: inet.map(networks).unwrap_or_default(),
            published: inet.map(published).unwrap_or_default(),
            bridged: bridge.map(bridged).unwrap_or_default(),
            tunnels: inet.iter().flat_map(|inet| elements(inet, "tunnels")).filter_map(port_number).collect(),
        }
    }
}

fn bridged(bridge: &Value) -> BTreeMap<NicId, NicRules> {
    let mut nics: BTreeMap<NicId, NicRules> = pairs(bridge, "macs")
        .filter_map(|(id, mac)| Some((id.parse().ok()?, mac.as_str()?.parse().ok()?)))
        .map(|(id, mac)| (id, NicRules { mac, addresses: BTreeSet::new() }))
        .collect();
    for set in ["v4", "v6"] {
        for (id, address) in pairs(bridge, set) {
            let (Ok(id), Some(address)) = (id.parse::<NicId>(), ip(address)) else { continue };
            let Some(nic) = nics.get_mut(&id) else { continue };
            if address != IpAddr::V6(link_local(nic.mac)) {
                nic.addresses.insert(address);
            }
        }
    }
    nics
}

/// The networks in the tables of versions that told them apart by the names of their bridges. They have no
/// group.
fn networks_by_name(inet: &Value) -> BTreeMap<String, NetworkRules> {
    let named = pairs(inet, "same").map(|(bridge, _)| (bridge.to_owned(), NetworkRules::default()));
    let mut networks: BTreeMap<String, NetworkRules> = named.collect();
    for bridge in elements(inet, "outbound").filter_map(Value::as_str) {
        networks.entry(bridge.to_owned()).and_modify(|network| network.outbound = true);
    }
    for (bridge, gateway) in pairs(inet, "own4").chain(pairs(inet, "own6")) {
        networks.entry(bridge.to_owned()).and_modify(|network| network.gateways.extend(ip(gateway)));
    }
    networks
}

fn networks(inet: &Value) -> BTreeMap<String, NetworkRules> {
    let mut bridges: BTreeMap<u32, String> = BTreeMap::new();
    let mut networks = networks_by_name(inet);
    for (bridge, group) in pairs(inet, "networks") {
        let Some(group) = number(group) else { continue };
        bridges.insert(group, bridge.to_owned());
        networks.insert(bridge.to_owned(), NetworkRules { group, ..NetworkRules::default() });
    }
    let mut change = |group: &Value, change: &dyn Fn(&mut NetworkRules)| {
        let bridge = number(group).and_then(|group| bridges.get(&group));
        bridge.and_then(|bridge| networks.get_mut(bridge)).map(change);
    };
    elements(inet, "outbound").for_each(|group| change(group, &|network| network.outbound = true));
    for set in ["own4", "own6"] {
        for parts in elements(inet, set).filter_map(concatenated) {
            if let [group, gateway] = parts
                && let Some(gateway) = ip(gateway)
            {
                change(group, &|network| network.gateways.extend([gateway]));
            }
        }
    }
    for parts in elements(inet, "reaches").filter_map(concatenated) {
        if let [from, to] = parts
            && from != to
            && let Some(from) = number(from).and_then(|group| bridges.get(&group))
        {
            change(to, &|network| network.allowed.extend([network_of(from).to_owned()]));
        }
    }
    for (set, more) in [("open_ports", 0), ("open_blocks", BLOCK)] {
        for parts in elements(inet, set).filter_map(concatenated) {
            if let [from, to, protocol, port] = parts
                && let Some(from) = number(from).and_then(|group| bridges.get(&group))
                && let Some((protocol, first)) = read_protocol(protocol).zip(port_number(port))
            {
                let (from, range) = (network_of(from), PortRange { protocol, first, last: first | more });
                change(to, &|network| network.allowed_ports.entry(from.into()).or_default().push(range));
            }
        }
    }
    for ranges in networks.values_mut().flat_map(|network| network.allowed_ports.values_mut()) {
        *ranges = merged(ranges.drain(..));
    }
    networks
}

fn published(inet: &Value) -> BTreeMap<NicId, Ports> {
    let mut publishers: BTreeMap<IpAddr, NicId> = BTreeMap::new();
    for set in ["publishers4", "publishers6"] {
        let found = pairs(inet, set).filter_map(|(id, address)| Some((ip(address)?, id.parse().ok()?)));
        publishers.extend(found);
    }
    let mut published: BTreeMap<NicId, Ports> = BTreeMap::new();
    let all = [
        ("ports4", Some(IpAddr::V4(Ipv4Addr::UNSPECIFIED))),
        ("ports6", Some(IpAddr::V6(Ipv6Addr::UNSPECIFIED))),
        ("ports4at", None),
        ("ports6at", None),
    ];
    for (map, address) in all {
        for (port, to) in elements(inet, map).filter_map(|element| read_port(element, address)) {
            if let Some(id) = publishers.get(&to.ip()) {
                published.entry(id.clone()).or_default().insert(port, to);
            }
        }
    }
    published
}

/// Reads an element of a map of ports. `address` is the address of the host, if the key has none.
fn read_port(element: &Value, address: Option<IpAddr>) -> Option<(HostPort, SocketAddr)> {
    let (key, value) = match element.as_array()?.as_slice() {
        [key, value] => (concatenated(key)?, concatenated(value)?),
        _ => return None,
    };
    let (address, protocol, port) = match (address, key) {
        (Some(address), [protocol, port]) => (address, protocol, port),
        (None, [address, protocol, port]) => (ip(address)?, protocol, port),
        _ => return None,
    };
    let [to, to_port] = value else { return None };
    let port = HostPort { protocol: read_protocol(protocol)?, port: port_number(port)?, address };
    Some((port, SocketAddr::new(ip(to)?, port_number(to_port)?)))
}

fn read_protocol(value: &Value) -> Option<Protocol> {
    // nft shows a name if it finds one.
    match (value.as_str(), value.as_u64()) {
        (Some("tcp"), _) | (_, Some(6)) => Some(Protocol::Tcp),
        (Some("udp"), _) | (_, Some(17)) => Some(Protocol::Udp),
        _ => None,
    }
}

fn port_number(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|port| u16::try_from(port).ok())
}

fn ip(value: &Value) -> Option<IpAddr> {
    value.as_str()?.parse().ok()
}

fn number(value: &Value) -> Option<u32> {
    value.as_u64().and_then(|number| u32::try_from(number).ok())
}

/// The elements of a set or map.
fn elements<'a>(listing: &'a Value, name: &'a str) -> impl Iterator<Item = &'a Value> {
    let objects = listing.get("nftables").and_then(Value::as_array).into_iter().flatten();
    objects
        .filter_map(|object| object.get("set").or_else(|| object.get("map")))
        .filter(move |set| set.get("name").and_then(Value::as_str) == Some(name))
        .filter_map(|set| set.get("elem").and_then(Value::as_array))
        .flatten()
}

/// The parts of an element.
fn concatenated(element: &Value) -> Option<&[Value]> {
    element.get("concat").and_then(Value::as_array).map(Vec::as_slice)
}

/// The elements of a set that begin with the name of an interface.
fn pairs<'a>(listing: &'a Value, name: &'a str) -> impl Iterator<Item = (&'a str, &'a Value)> {
    elements(listing, name).filter_map(|element| match concatenated(element) {
        Some([Value::String(interface), value]) => Some((interface.as_str(), value)),
        _ => None,
    })
}
