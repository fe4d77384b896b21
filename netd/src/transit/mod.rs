//! The packet filter for the routing: traffic between hosts, remote ports, services and pool addresses.
//!
//! It has a table of its own, which stays as it is while a restarted netd waits for the entries.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::time::Instant;

use blixard_netd_api::listening;
use blixard_netd_api::routing::Key;
use blixard_netd_api::spec::bridge_name;
use blixard_util::locks::ignore_poison;

use crate::connections::{self, Flow, Selection};
use crate::error::ChangeError;
use crate::firewall::{HostPort, Ports};
use crate::routing::change::{Change, Problems};
use crate::table::Item;
use crate::{Node, sysctl};

mod frontend;
mod networks;
mod rules;
mod stale;
mod state;

pub use rules::ZONES;
pub use state::Transit;
use state::{Outcome, Sockets};

/// The name of the table.
pub const TABLE: &str = "blixard_routing";

impl Node {
    /// Has the packet filter follow a change of the routing.
    pub(crate) fn filter_routing(&self, change: &Change) -> Result<Problems, ChangeError> {
        let has_other_tunnels = self.transit.borrow().tunnels.as_ref() != change.tunnels;
        let sockets = LazyCell::new(listening::read);
        let find = |port: HostPort| match &*sockets {
            Ok(all) => {
                Ok(all.iter().find(|s| s.takes(port.protocol, Some(port.address), port.port)).copied())
            }
            Err(error) => Err(error.kind().into()),
        };
        let (sockets, mut outcome) = (Sockets { find: &find, now: Instant::now() }, Outcome::default());
        self.filter.edit(TABLE, |table| {
            outcome = self.transit.borrow_mut().update(change, sockets, table);
            self.moves.borrow().write(table, change.tunnels.is_some());
        })?;
        if change.is_whole || has_other_tunnels {
            self.guard_tunnels(
                change.tunnels.into_iter().flat_map(|tunnels| crate::mesh::ports(&tunnels.spec)).collect(),
            )?;
        }
        let ended = outcome.before.keys().filter_map(|frontend| frontend.port());
        self.note_cluster(change, ended, outcome.now.keys().filter_map(|frontend| frontend.port()))?;
        self.route_loopback_to_backends(&outcome);
        if change.is_whole || outcome.redirects() {
            self.forget_stale(&outcome, change.is_whole)?;
        }
        Ok(outcome.problems)
    }

    /// Gives the main table the ports of the tunnels. It closes them if the table of the routing is lost.
    fn guard_tunnels(&self, ports: BTreeSet<u16>) -> Result<(), ChangeError> {
        let mut firewall = self.firewall()?;
        self.guard_forwarding(!firewall.is_empty() || !ports.is_empty())?;
        if !firewall.tunnels.is_empty() || !ports.is_empty() {
            firewall.tunnels = ports;
            self.filter.apply(&firewall)?;
        }
        self.release_forwarding(&firewall)
    }

    /// Lets the host call the published ports of services from 127.0.0.1.
    fn route_loopback_to_backends(&self, outcome: &Outcome) {
        let backends = outcome.now.values().flat_map(|target| target.backends.iter());
        let backends: BTreeSet<&IpAddr> =
            backends.filter(|vm| self.transit.borrow().is_published(**vm)).collect();
        if backends.is_empty() {
            return;
        }
        let nics = self.nics.borrow();
        for (id, nic) in nics.iter().filter(|(_, nic)| nic.addresses.iter().any(|a| backends.contains(a))) {
            let is_bridged = self.filter.look(|rules| rules.bridged.contains_key(id)) == Some(true);
            let interface = if is_bridged { bridge_name(&nic.network) } else { id.to_string() };
            if let Err(error) = sysctl::route_loopback(&interface) {
                tracing::warn!(nic = %id, %error, "the host cannot reach a VM of a service from 127.0.0.1");
            }
        }
    }

    /// Removes the entries of connections that began while the table of the routing was missing.
    pub(crate) fn renew_transit(&self) -> Result<(), ChangeError> {
        if self.transit.borrow().frontends.is_empty() {
            return Ok(());
        }
        self.forget_stale(&Outcome::default(), false)
    }

    /// Removes entries from the table of connections; see [`stale`]. With `is_whole`, the frontends that are
    /// gone may be unknown.
    fn forget_stale(&self, outcome: &Outcome, is_whole: bool) -> Result<(), ChangeError> {
        let (transit, own, ended) = (self.transit.borrow(), self.own_addresses()?, outcome.ended());
        let ports: Ports =
            self.rules(|rules| rules.published.values().flatten().map(|(port, to)| (*port, *to)).collect())?;
        let local: BTreeSet<SocketAddr> = ports.values().copied().collect();
        // A pool address moves with its VM. The guests of this host, and the host, still reach the VM here.
        let has_moved = |flow: Flow| {
            let caller = flow.from.ip();
            self.marks.is_kept(flow.mark) && (transit.networks.contains(caller) || own.contains(&caller))
        };
        let is_stale = |flow: Flow| {
            // It reaches this host's ports through the former host of its VM, and has another entry for that.
            if self.marks.host(flow.mark).is_some() {
                return false;
            }
            let is_own = flow.to.ip().is_loopback() || own.contains(&flow.to.ip());
            if let Some(target) = stale::target(&transit.frontends, flow, is_own) {
                return !target.keeps(flow.answers);
            }
            // A port passes from the routing to a nic when its VM moves here.
            let is_of_nic = flow.host_ports().any(|port| ports.get(&port) == Some(&flow.answers));
            if (is_own && is_of_nic)
                || self.moves.borrow().is_standby(flow.answers.ip())
                || (!is_own && has_moved(flow))
            {
                return false;
            }
            let is_orphan = is_whole
                && !self.marks.is_kept(flow.mark)
                && flow.to != flow.answers
                && transit.networks.contains(flow.answers.ip())
                && !local.contains(&flow.answers);
            is_orphan
                || stale::target(&outcome.before, flow, is_own).is_some_and(|old| old.keeps(flow.answers))
        };
        let has_ended = |flow: Flow| {
            (ended.contains(&flow.to.ip()) || ended.contains(&flow.back.ip())) && !has_moved(flow)
        };
        let result = connections::forget_where(Selection::Datagrams, is_stale)
            .and(connections::forget_where(Selection::Unanswered, is_stale))
            .and(if ended.is_empty() {
                Ok(())
            } else {
                connections::forget_where(Selection::All, has_ended)
            });
        if let Err(error) = result {
            tracing::warn!(%error, "senders of datagrams must pause before they reach another VM");
        }
        Ok(())
    }
}

/// The entries with a port on which a daemon of the host has begun to listen. It may have been restarting
/// when they got the port.
pub(crate) fn displaced(node: &Mutex<Node>) -> Vec<Key> {
    if !ignore_poison(node.lock()).transit.borrow().frontends.keys().any(|found| found.port().is_some()) {
        return Vec::new();
    }
    // This is slow on a host with many connections, so the node is not locked meanwhile.
    let sockets = listening::read().unwrap_or_default();
    ignore_poison(node.lock()).transit.borrow_mut().note_sockets(sockets)
}

/// The IP version of an address, with which the names of sets end.
pub(crate) fn version(address: IpAddr) -> u8 {
    if address.is_ipv4() { 4 } else { 6 }
}

/// An element for the set that has the address family of `family`.
pub(crate) fn element(set: &str, family: IpAddr, text: impl ToString) -> Item {
    Item::element(format!("{set}{}", version(family)), text)
}
