//! Decides which way a connection takes after its VM has moved, and what both hosts need for that. Pure.
//!
//! Each host on the way may translate a connection. Even without a rule, the kernel changes the caller's port
//! if two connections would otherwise have the same answers. Both ends must see the same packets after a
//! move. So [`Host::path`] splits the entry of the source, and [`join`] combines two entries on the target.

use std::collections::BTreeSet;
use std::net::IpAddr;

use blixard_netd_api::Protocol;
use blixard_netd_api::routing::MeshIndex;

use super::entry::{Entry, Tuple};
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
    /// The addresses of its guests, without those of the VM that moves.
    pub guests: BTreeSet<IpAddr>,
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
            return match self.is_routed(seen.sent.from.ip()) {
                true if self.stays(caller) => Path::Routed(seen),
                true => Path::Routed(entry),
                false => Path::Here(seen),
            };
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

    /// The VM's packets as they have arrived here so far, if this host's entry for them may need a [`join`].
    pub fn arriving(&self, entry: &Entry, host: Option<MeshIndex>, vm: IpAddr) -> Option<Tuple> {
        let packets = if entry.sent.from.ip() == vm { entry.answer } else { entry.sent }.reversed();
        let passes = match host {
            Some(host) => host == self.index && entry.has_nat(),
            None => self.stays(packets.to.ip()),
        };
        (passes && packets.from.ip() == vm).then_some(packets)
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

    /// Compares an imported entry with one that has some of its packets. `may_be_newer`: that one may have
    /// begun after the VM's arrival.
    pub fn verdict(&self, new: &Entry, old: &Entry, vm: IpAddr, may_be_newer: bool) -> Verdict {
        let way = |entry: &Entry| (entry.sent, entry.answer, entry.zone, self.marks.host(entry.mark));
        if !old.ends().contains(&vm) {
            // A late packet for the VM's pool address may have left an entry when this host gave that up.
            return if old.is_answered || old.has_nat() { Verdict::Keep } else { Verdict::Replace };
        }
        if way(new) == way(old) && old.is_answered {
            // Otherwise a connection that has ended between the two copies would stay for days.
            let is_newer = new.is_closing() || (new.protocol == Protocol::Udp && new.seconds > old.seconds);
            return if is_newer { Verdict::Renew } else { Verdict::Keep };
        }
        // The VM has opened it here. The packet filter lets no packet of an older one create an entry.
        let of_vm = new.packets_of(vm);
        let is_own =
            old.protocol == Protocol::Tcp && old.is_answered && [old.sent, old.answer].contains(&of_vm);
        if may_be_newer && is_own && old.life() >= new.life() { Verdict::Keep } else { Verdict::Replace }
    }

    /// Whether an end of a connection is on this host after the VM has left, and before it arrives.
    pub fn stays(&self, end: IpAddr) -> bool {
        self.guests.contains(&end) || self.is_own(end)
    }

    fn is_own(&self, address: IpAddr) -> bool {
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

/// The entry that translates like an imported one and this host's `local` one in sequence. `None` if they
/// belong to different connections.
pub fn join(imported: Entry, local: Entry, vm: IpAddr) -> Option<Entry> {
    let [first, second] = if imported.sent.from.ip() == vm { [imported, local] } else { [local, imported] };
    let joined = Entry { sent: first.sent, answer: second.answer, ..imported };
    (local.zone == 0 && first.answer.reversed() == second.sent).then_some(joined)
}
