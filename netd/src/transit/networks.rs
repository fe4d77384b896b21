//! Which subnets may reach each other. Pure. In a tunnel, only addresses tell networks apart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use blixard_netd_api::Subnet;
use blixard_netd_api::routing::{PortRange, RoutedNetwork};

use super::element;
use crate::firewall::ports_by_network;
use crate::mesh::first_address;
use crate::ports::protocol_name;
use crate::table::{Item, Table};

/// The networks that are in effect.
#[derive(Debug, Default)]
pub struct Networks {
    /// The `gateway` of each of their subnets is its first address.
    all: BTreeMap<String, RoutedNetwork>,
    /// Their subnets, by first address.
    subnets: BTreeMap<IpAddr, Subnet>,
    /// Pairs of a network and one that it may reach.
    reaches: BTreeSet<(String, String)>,
}

impl Networks {
    /// Whether an address belongs to one of them.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.subnets.range(..=address).next_back().is_some_and(|(_, subnet)| subnet.contains(address))
    }

    /// Removes a network.
    pub fn remove(&mut self, name: &str) {
        let Some(network) = self.all.remove(name) else { return };
        for subnet in &network.subnets {
            self.subnets.remove(&subnet.gateway);
        }
        for access in network.allowed {
            self.reaches.remove(&(access.from, name.to_owned()));
        }
    }

    /// Adds a network.
    ///
    /// # Errors
    /// It overlaps another one. The kernel would refuse the whole table.
    pub fn add(&mut self, network: &RoutedNetwork) -> Result<(), String> {
        let name = &network.name;
        self.all.insert(name.clone(), RoutedNetwork { subnets: Vec::new(), ..network.clone() });
        for subnet in &network.subnets {
            let subnet = Subnet { gateway: first_address(*subnet), ..*subnet };
            let next = self.subnets.range(subnet.gateway..).next();
            if self.contains(subnet.gateway) || next.is_some_and(|(first, _)| subnet.contains(*first)) {
                self.remove(name);
                return Err(format!(
                    "{subnet} overlaps another subnet; create the network with other addresses"
                ));
            }
            self.subnets.insert(subnet.gateway, subnet);
            self.all.entry(name.clone()).and_modify(|network| network.subnets.push(subnet));
        }
        self.reaches.extend(network.allowed.iter().map(|access| (access.from.clone(), name.clone())));
        Ok(())
    }

    /// Updates the items of networks that have changed, and of those that they may reach.
    pub fn write<'a>(&'a self, changed: impl Iterator<Item = &'a String>, table: &mut Table) {
        let with_reached = |name: &'a String| {
            let pairs = self.reaches.range((name.clone(), String::new())..);
            pairs.take_while(move |(from, _)| from == name).map(|(_, to)| to).chain([name])
        };
        for name in changed.flat_map(with_reached).collect::<BTreeSet<_>>() {
            let items = self.all.get(name).map(|network| self.items(network));
            table.put(&format!("network {name}"), items.unwrap_or_default());
        }
    }

    fn items(&self, network: &RoutedNetwork) -> Vec<Item> {
        let mut items = Vec::new();
        let mut callers = ports_by_network(&network.allowed);
        callers.entry(network.name.clone()).or_default();
        let unlimited = network.allowed.iter().filter(|access| access.ports.is_empty());
        let unlimited: BTreeSet<&String> =
            unlimited.map(|access| &access.from).chain([&network.name]).collect();
        for (caller, ranges) in &callers {
            let sources = self.all.get(caller).into_iter().flat_map(|caller| &caller.subnets);
            let pairs = sources.flat_map(|from| network.subnets.iter().map(move |to| (from, to)));
            for (from, to) in pairs.filter(|(from, to)| from.gateway.is_ipv4() == to.gateway.is_ipv4()) {
                let pair = format!("{from} . {to}");
                items.push(element("callers", to.gateway, &pair));
                items.extend(unlimited.contains(caller).then(|| element("reaches", to.gateway, &pair)));
                for PortRange { protocol, first, last } in ranges {
                    let ports = if first == last { first.to_string() } else { format!("{first}-{last}") };
                    let set = format!("open_{}", protocol_name(*protocol));
                    items.push(element(&set, to.gateway, format!("{pair} . {ports}")));
                }
            }
        }
        items
    }
}
