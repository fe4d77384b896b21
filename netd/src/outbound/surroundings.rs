//! What is near this host, and so closed to isolated nics: its subnets and the other hosts of the cluster.

use std::collections::BTreeSet;

use blixard_netd_api::routing::{Entry, Key};

use super::TABLE;
use crate::Node;
use crate::error::ChangeError;
use crate::firewall::HostPort;
use crate::mesh::first_address;
use crate::naming::PREFIX_MIN;
use crate::ports::protocol_name;
use crate::routing::change::Change;
use crate::table::Item;
use crate::transit::element;

/// The sets whose elements come from the routing.
pub const SETS: [&str; 4] = ["hosts4", "hosts6", "published_tcp", "published_udp"];
/// The owner of the elements that an earlier netd has left in them.
pub const EARLIER: &str = "earlier";

impl Node {
    /// Notes the other hosts, and the ports of the routing that have ended or are in effect.
    pub(crate) fn note_cluster(
        &self,
        change: &Change,
        ended: impl Iterator<Item = HostPort>,
        published: impl Iterator<Item = HostPort>,
    ) -> Result<(), ChangeError> {
        let mut items: Vec<(String, Vec<Item>)> = Vec::new();
        if change.is_whole || change.before.keys().any(|key| matches!(key, Key::Peer(_))) {
            let host = |(_, entry): (&Key, &Entry)| match entry {
                Entry::Peer(peer) => Some(element("hosts", peer.endpoint, peer.endpoint)),
                _ => None,
            };
            let all = change.entries.range(Key::Peer(0)..=Key::Peer(u16::MAX));
            items.push(("hosts".into(), all.filter_map(host).collect()));
        }
        items.extend(change.is_whole.then(|| (EARLIER.to_owned(), Vec::new())));
        items.extend(ended.map(|port| (format!("{port:?}"), Vec::new())));
        items.extend(published.map(|port| (format!("{port:?}"), of_port(&port).into_iter().collect())));
        self.note_items(items)
    }

    /// Follows the addresses of the host while a nic has rules.
    pub(crate) fn note_subnets(&self) -> Result<(), ChangeError> {
        if !self.limited.borrow().has_lan.get() {
            return Ok(());
        }
        self.note_items(vec![("lan".into(), vec![self.lan()?])])
    }

    /// The chain for the subnets in which the host has an address. Their addresses may be public ones.
    pub(super) fn lan(&self) -> Result<Item, ChangeError> {
        let mut rules = BTreeSet::new();
        for mut subnet in self.links.addresses()?.into_iter().map(|address| address.subnet) {
            // DHCPv6 gives single addresses.
            let (family, longest) = if subnet.gateway.is_ipv4() { ("ip", 32) } else { ("ip6", 64) };
            subnet.prefix = subnet.prefix.clamp(PREFIX_MIN, longest);
            let first = first_address(subnet);
            rules.insert(format!("{family} daddr {first}/{} goto refuse\n", subnet.prefix));
        }
        Ok(Item::Chain { name: "lan".into(), rules: rules.into_iter().collect() })
    }

    fn note_items(&self, items: Vec<(String, Vec<Item>)>) -> Result<(), ChangeError> {
        if items.is_empty() {
            return Ok(());
        }
        self.resume_outbound()?;
        Ok(self
            .filter
            .edit(TABLE, |table| items.into_iter().for_each(|(owner, it)| table.put(&owner, it)))?)
    }
}

/// A port at one address of this host is not one of other hosts.
fn of_port(port: &HostPort) -> Option<Item> {
    let set = format!("published_{}", protocol_name(port.protocol));
    port.address.is_unspecified().then(|| Item::element(set, port.port))
}
