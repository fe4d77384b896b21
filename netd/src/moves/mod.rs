//! Keeps the connections of a VM that moves between hosts.
//!
//! The VM's plan and its route change separately, so each host acts on whichever comes first.
//!
//! * `entry`, `kernel`: the kernel's table of connections
//! * `paths`: which way a connection takes after the move (pure)
//! * `record`: what one netd tells another (pure)
//! * `leave`, `arrive`: the steps of the source and of the target
//! * `gap`: the time in which the source has neither the nic nor the route
//! * `sweep`: ends what is no longer needed

mod arrive;
mod entry;
mod gap;
mod kernel;
mod leave;
mod paths;
mod record;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_netd_api::routing::Key;
use blixard_netd_api::{NicId, NicSpec, Protocol};
use blixard_util::errors::chain;
use blixard_util::locks::ignore_poison;

use self::entry::{Entry, Tuple};
use self::paths::Host;
use self::record::Record;
use crate::Node;
use crate::error::ChangeError;
use crate::naming::VXLAN;
use crate::routing::Entries;
use crate::table::Table;
use crate::transit::{self, Transit};
use crate::turn::locked;

/// How long a host waits for the second copy of the connections, and keeps the one that it has made.
const COPY_TIME: Duration = Duration::from_secs(60);
/// How long after an export a VM may leave. Nobody tells netd that a move has failed.
const LEAVE_TIME: Duration = Duration::from_secs(600);

/// Where an address of a VM is in its move.
#[derive(Debug)]
enum Stage {
    /// Its nic is on standby.
    Standby,
    /// Its nic was activated.
    Arrived(Instant),
    /// Its connections were exported.
    Leaving(Instant),
    /// It has left, with these connections.
    Left(Instant, Vec<Record>),
}

impl Stage {
    fn is_incoming(&self) -> bool {
        matches!(self, Self::Standby | Self::Arrived(_))
    }

    fn is_over(&self) -> bool {
        match self {
            Self::Standby => false,
            Self::Arrived(since) | Self::Left(since, _) => since.elapsed() >= COPY_TIME,
            Self::Leaving(since) => since.elapsed() >= LEAVE_TIME,
        }
    }
}

/// The moves in which this host takes part.
#[derive(Debug, Default)]
pub struct Moves {
    stages: BTreeMap<IpAddr, Stage>,
    /// Imported entries that would disturb connections until the VM arrives, by its address. Their keys
    /// begin with the zone, so that this host's own entries make room for those of other hosts first.
    postponed: BTreeMap<IpAddr, BTreeMap<(u16, Protocol, Tuple), Entry>>,
    /// The entries that imported ones have replaced, by the packets of their VM. The second copy is joined
    /// with these again.
    replaced: BTreeMap<(Protocol, Tuple), Entry>,
    /// The [identities](Entry::identity) of the entries that result from such a join.
    joined: BTreeSet<(Protocol, Tuple, Tuple)>,
    /// The incoming addresses whose connections were copied at least once.
    copied: BTreeSet<IpAddr>,
    /// The addresses that have a route of [`gap`].
    gaps: BTreeSet<IpAddr>,
    /// When a sweep last found nothing. Absent: there may be entries with a mark.
    clean_at: Option<Instant>,
    pub shared: Arc<Mutex<Shared>>,
}

/// What the routing reads without the lock of the node.
#[derive(Debug, Default)]
pub struct Shared {
    /// The addresses that wait for a route to another host, in two stages.
    leaving: BTreeSet<IpAddr>,
    gaps: BTreeSet<IpAddr>,
    /// The addresses that wait until they have no such route.
    arriving: BTreeSet<IpAddr>,
}

impl Moves {
    /// Whether the VM with this address has just moved away.
    pub fn has_left(&self, address: IpAddr) -> bool {
        matches!(self.stages.get(&address), Some(Stage::Left(..)))
    }

    pub fn is_standby(&self, address: IpAddr) -> bool {
        matches!(self.stages.get(&address), Some(Stage::Standby))
    }

    /// Puts the addresses into the table of the routing. Only a table with tunnels has their sets.
    pub fn write(&self, table: &mut Table, has_tunnels: bool) {
        let items = self.stages.iter().filter(|_| has_tunnels).map(|(address, stage)| {
            transit::element(if stage.is_incoming() { "incoming" } else { "outgoing" }, *address, address)
        });
        table.put("moves", items);
    }

    fn publish(&self) {
        let leaving = self.stages.iter().filter(|(_, stage)| matches!(stage, Stage::Leaving(_)));
        let mut shared = ignore_poison(self.shared.lock());
        shared.leaving = leaving.map(|(address, _)| *address).collect();
        shared.arriving = self.postponed.keys().copied().collect();
        shared.gaps.clone_from(&self.gaps);
    }
}

/// Changes the table of connections for the VMs whose routes now say that they have left or arrived.
/// `is_written`: the kernel has these routes already.
pub fn follow_routes(node: &Mutex<Node>, shared: &Mutex<Shared>, entries: &Entries, is_written: bool) {
    let has_route = |vm: &IpAddr| entries.contains_key(&Key::Route(*vm));
    let [left, arrived, routed]: [BTreeSet<IpAddr>; 3] = {
        let shared = ignore_poison(shared.lock());
        [
            shared.leaving.iter().copied().filter(has_route).collect(),
            shared.arriving.iter().copied().filter(|vm| !has_route(vm)).collect(),
            shared.gaps.iter().copied().filter(|vm| is_written && has_route(vm)).collect(),
        ]
    };
    if left.is_empty() && arrived.is_empty() && routed.is_empty() {
        return;
    }
    let follow = |node: &Node| {
        // The nic may have been removed while this thread waited for the lock.
        let left = left.into_iter().filter(|vm| !node.moves.borrow().has_left(*vm)).collect();
        node.arrive(&arrived).and(node.leave(&left)).and(node.end_gap(&routed))
    };
    if let Err(error) = locked(node, follow) {
        tracing::warn!(error = chain(&error), "a VM that moves may lose connections");
    }
}

impl Node {
    /// Follows a nic that was ensured. `is_new`: its TAP was just created.
    pub(crate) fn note_nic(&self, spec: &NicSpec, is_new: bool) -> Result<(), ChangeError> {
        let mut is_changed = false;
        for address in &spec.addresses {
            let stages = &mut self.moves.borrow_mut().stages;
            match (spec.standby, stages.get(address)) {
                (true, _) => drop(stages.insert(*address, Stage::Standby)),
                (false, Some(_)) if is_new => drop(stages.remove(address)),
                (false, Some(Stage::Standby)) => {
                    // The packet filter stays as it is.
                    stages.insert(*address, Stage::Arrived(Instant::now()));
                    continue;
                }
                (false, _) => continue,
            }
            is_changed = true;
        }
        if is_changed { self.write_moves() } else { Ok(()) }
    }

    /// Prepares the removal of a nic. A failure is only logged, because it must not keep the nic.
    pub(crate) fn note_removal(&self, id: &NicId) {
        let addresses = self.nics.borrow().get(id).map(|nic| nic.addresses.clone()).unwrap_or_default();
        let with = |is_so: fn(&Stage) -> bool| -> BTreeSet<IpAddr> {
            let moves = self.moves.borrow();
            addresses.iter().copied().filter(|address| moves.stages.get(address).is_some_and(is_so)).collect()
        };
        let leaving = with(|stage| matches!(stage, Stage::Leaving(_)));
        let awaited = with(|stage| matches!(stage, Stage::Standby));
        if let Err(error) = self.leave(&leaving).and(self.fill_gap(&leaving)).and(self.abandon(&awaited)) {
            tracing::warn!(nic = %id, error = chain(&error), "a VM that moves may lose connections");
        }
    }

    /// Has the packet filter and the routing follow the stages.
    fn write_moves(&self) -> Result<(), ChangeError> {
        {
            let Moves { stages, replaced, joined, copied, .. } = &mut *self.moves.borrow_mut();
            let is_incoming = |vm: IpAddr| stages.get(&vm).is_some_and(Stage::is_incoming);
            replaced.retain(|(_, packets), _| is_incoming(packets.from.ip()));
            joined.retain(|(_, sent, answer)| is_incoming(sent.from.ip()) || is_incoming(answer.from.ip()));
            copied.retain(|vm| is_incoming(*vm));
        }
        let moves = self.moves.borrow();
        moves.publish();
        // A netd that has just started must leave the table alone.
        if self.transit.borrow().index().is_some() {
            self.filter.edit(transit::TABLE, |table| moves.write(table, true))?;
        }
        Ok(())
    }

    /// `None` on a host without tunnels, where no connection can outlast a move.
    fn host<'a>(&self, transit: &'a Transit, vm: &BTreeSet<IpAddr>) -> Result<Option<Host<'a>>, ChangeError> {
        match transit.index() {
            Some(index) => {
                let (own, guests) = (self.own_addresses()?, &self.guests() - vm);
                Ok(Some(Host { index, marks: self.marks, transit, own, guests }))
            }
            None if self.links.find(VXLAN)?.is_some() => Err(ChangeError::NoRouting),
            None => Ok(None),
        }
    }

    /// Whether the routing leads an address to another host.
    fn is_remote(&self, address: IpAddr) -> Result<bool, ChangeError> {
        let tunnel = self.links.find(VXLAN)?.map(|link| link.index);
        Ok(tunnel.is_some() && self.links.route(address)?.and_then(|route| route.index) == tunnel)
    }

    /// The addresses of the guests that are on this host, or about to arrive.
    fn guests(&self) -> BTreeSet<IpAddr> {
        let (nics, moves) = (self.nics.borrow(), self.moves.borrow());
        nics.values().flat_map(|nic| &nic.addresses).copied().filter(|vm| !moves.has_left(*vm)).collect()
    }
}
