//! Decides which way a connection takes after its VM has moved, and what both hosts need for that. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use blixard_netd_api::Protocol;
use blixard_netd_api::routing::MeshIndex;

use super::entry::Entry;
use super::record::Record;
use crate::mesh::Marks;
use crate::transit::{Transit, ZONES};

/// What the decisions know about this host.
pub struct Host<'a> {
    pub index: MeshIndex,
    pub marks: Marks,
    pub transit: &'a Transit,
    /// Its own addresses.
    pub own: BTreeSet<IpAddr>,
}

/// The way of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// Routes lead its packets. The VM's host needs this entry, with its translations.
    Routed(Entry),
    /// It uses an address of this host. The VM's host needs this entry, and sends the packets here.
    Here(Entry),
    /// It passes another host, to which the VM's host sends the packets.
    Through(MeshIndex),
}

/// What to do with an imported entry whose packets belong to another entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Keep,
    Renew,
    Replace,
}

impl Host<'_> {
    /// The address of the VM in an entry. A guest whose packets another host passes on is not the caller
    /// here, because that host has changed them.
    pub fn vm_in(entry: &Entry, addresses: &BTreeSet<IpAddr>) -> Option<IpAddr> {
        let [caller, callee] = entry.ends();
        [caller].into_iter().filter(|_| entry.zone == 0).chain([callee]).find(|end| addresses.contains(end))
    }

    /// The way of a connection of the VM with the address `vm`.
    pub fn path(&self, entry: Entry, vm: IpAddr) -> Path {
        let passing = (entry.zone & !(ZONES - 1) == ZONES).then_some(entry.zone & (ZONES - 1));
        if let Some(host) = passing.or(self.marks.host(entry.mark)) {
            return Path::Through(host);
        }
        let ([caller, callee], called) = (entry.ends(), entry.sent.to.ip());
        if caller == vm {
            // The answers of a service's VM are routed to the caller's host, so that must translate them.
            let is_routed = match entry.has_destination_nat() {
                true => callee == vm || self.transit.is_service(called),
                false => {
                    self.is_routed(callee)
                        || (entry.has_source_nat() && self.follows(entry.answer.to.ip(), vm))
                }
            };
            return if is_routed { Path::Routed(entry) } else { Path::Here(entry.at_caller()) };
        }
        if !entry.has_destination_nat() || self.transit.is_service(called) {
            let seen = entry.at_callee();
            return if self.is_routed(seen.sent.from.ip()) { Path::Routed(seen) } else { Path::Here(seen) };
        }
        match !self.is_own(caller) && !self.is_routed(caller) && self.follows(called, vm) {
            true => Path::Routed(entry),
            false => Path::Here(entry.at_callee()),
        }
    }

    /// What the next host of the VM learns about a connection.
    pub fn export(&self, entry: Entry, vm: IpAddr) -> Record {
        match self.path(entry, vm) {
            Path::Routed(needed) => Record::Flow(needed, None),
            Path::Here(needed) => Record::Flow(needed, Some(self.index)),
            Path::Through(host) => Record::Flow(entry, Some(host)),
        }
    }

    /// The entry for an imported connection. `None` if this host has its own, or no way to the other host.
    pub fn import(&self, entry: Entry, host: Option<MeshIndex>, vm: IpAddr) -> Option<Entry> {
        match host {
            None => Some(entry),
            Some(host) if !self.transit.is_edge(host) => None,
            Some(host) if entry.sent.from.ip() == vm => Some(Entry { mark: self.marks.of(host), ..entry }),
            Some(host) => Some(Entry { zone: ZONES | host, ..entry }),
        }
    }

    /// Compares an imported entry with one that has some of its packets. `is_here`: the VM runs on this host.
    pub fn verdict(&self, new: &Entry, old: &Entry, vm: IpAddr, is_here: bool) -> Verdict {
        let way = |entry: &Entry| (entry.sent, entry.answer, entry.zone, self.marks.host(entry.mark));
        if !old.ends().contains(&vm) {
            return Verdict::Keep;
        }
        if way(new) == way(old) && old.is_answered {
            // Otherwise a connection that has ended between the two copies would stay for days.
            let is_newer = new.is_closing() || (new.protocol == Protocol::Udp && new.seconds > old.seconds);
            return if is_newer { Verdict::Renew } else { Verdict::Keep };
        }
        // The caller is on this host, and has called a service.
        if old.has_destination_nat() && way(&old.at_callee()) == way(new) {
            return Verdict::Keep;
        }
        // The VM has opened it here. The packet filter lets no packet of an older one create an entry.
        let of_vm = if new.sent.from.ip() == vm { new.sent } else { new.answer };
        let is_own =
            old.protocol == Protocol::Tcp && old.is_answered && [old.sent, old.answer].contains(&of_vm);
        if is_here && is_own { Verdict::Keep } else { Verdict::Replace }
    }

    pub fn is_own(&self, address: IpAddr) -> bool {
        address.is_loopback() || self.own.contains(&address)
    }

    /// Whether an address means the same on all hosts. That of a gateway does not.
    fn is_routed(&self, address: IpAddr) -> bool {
        self.transit.is_tunnel(address) || (self.transit.is_in_network(address) && !self.is_own(address))
    }

    /// Whether a translation uses the VM's pool address. After a move, this host gets that a little later.
    fn follows(&self, address: IpAddr, vm: IpAddr) -> bool {
        self.transit.pool_target(address).map_or(!self.is_own(address), |target| target == vm)
    }
}
