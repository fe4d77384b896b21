//! The networks and nics of this node. Only one thread may use it at a time: the server holds a lock.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use blixard_netd_api::routing::MeshSpec;
use blixard_netd_api::spec::bridge_name;
use blixard_netd_api::{Inventory, NicId, Subnet};
use blixard_util::errors::chain;

use crate::changes::{Changes, Seen};
use crate::damage;
use crate::error::ChangeError;
use crate::firewall::Firewall;
use crate::interface::{Link, LinkKind};
use crate::link::Links;
use crate::mesh::Marks;
use crate::moves::Moves;
use crate::naming::{bridge_mac, network_name, nic_id};
use crate::nft::Filter;
use crate::nic::Nic;
use crate::others::Opening;
use crate::routes::is_shared;
use crate::transit::{self, Transit};

/// Addresses that no network uses (RFC 5737, RFC 3849), so they have the same route as most of the outside.
const OUTSIDE: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2))];

/// The kernel, seen as networks and nics.
pub struct Node {
    pub(crate) links: Links,
    pub(crate) filter: Filter,
    pub(crate) limited: RefCell<crate::outbound::Limited>,
    /// The nics that netd has ensured since it started. All others are reported as damaged, so that the agent
    /// has them ensured.
    pub(crate) nics: RefCell<BTreeMap<NicId, Nic>>,
    /// The subnets of the networks that netd has ensured since it started, by the name of their bridge.
    pub(crate) subnets: RefCell<BTreeMap<String, Vec<Subnet>>>,
    pub(crate) transit: RefCell<Transit>,
    pub(crate) moves: RefCell<Moves>,
    pub(crate) marks: Marks,
    /// Whether netd has looked for forwarding that an earlier version has switched on.
    pub(crate) knows_forwarding: Cell<bool>,
}

impl Node {
    /// Connects to the kernel, in the network namespace of the calling thread. Later calls must come from
    /// threads in the same namespace.
    ///
    /// # Errors
    /// The system's error.
    pub fn open() -> Result<Self, ChangeError> {
        let (links, filter) = (Links::connect()?, Filter::connect()?);
        Ok(Self {
            links,
            filter,
            limited: RefCell::default(),
            nics: RefCell::default(),
            subnets: RefCell::default(),
            transit: RefCell::default(),
            moves: RefCell::default(),
            marks: Marks::default(),
            knows_forwarding: Cell::default(),
        })
    }

    /// Forbids all guests to reach these ranges.
    #[must_use]
    pub fn forbidding(mut self, ranges: Vec<Subnet>) -> Self {
        self.filter.forbidden = ranges;
        self
    }

    /// Lists the networks and nics that exist on this node.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn list(&self) -> Result<Inventory, ChangeError> {
        let links = self.links.list()?;
        let bridges: Vec<(&Link, &str)> = links.iter().filter_map(|l| Some((l, network_name(l)?))).collect();
        let by_index: BTreeMap<u32, &str> = bridges.iter().map(|(link, name)| (link.index, *name)).collect();
        let by_group: BTreeMap<u32, &str> = bridges.iter().map(|(link, name)| (link.group, *name)).collect();
        let network = |link: &Link| match link.controller {
            Some(index) => by_index.get(&index).copied(),
            None => by_group.get(&link.group).copied().filter(|_| link.group != 0),
        };
        let mut nics: Vec<(NicId, Option<String>)> =
            links.iter().filter_map(|l| Some((nic_id(l)?, network(l).map(str::to_owned)))).collect();
        nics.sort();
        let mut networks: Vec<String> = bridges.iter().map(|(_, name)| (*name).to_owned()).collect();
        networks.sort();
        let damaged = self.damaged_nics(&links).into_iter().collect();
        Ok(Inventory { networks, nics, damaged, path_mtu: self.path_mtu(&links)? })
    }

    /// Restores the packet filter after a change by another program. Returns whether interfaces are damaged,
    /// which takes an `ensure` of their networks and nics to repair.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn restore(&self, changes: &Changes) -> Result<bool, ChangeError> {
        if changes.own_tables {
            self.filter.restore_tables()?;
        }
        if changes.addresses {
            self.note_subnets()?;
        }
        // Before the first request nothing is known; the agent ensures everything when netd has started.
        let Some(written) = self.filter.written() else { return Ok(false) };
        if changes.own_tables && self.filter.known().is_none() {
            tracing::info!("the host's packet filter has changed; the tables of Blixard are written again");
            self.filter.apply(&written)?;
        }
        if changes.own_tables {
            self.filter.restore_table(transit::TABLE)?;
        }
        // A request may have written the tables before this thread had the lock.
        if changes.own_tables && self.filter.take_restored() {
            self.renew_connections(&written)?;
        }
        if changes.other_tables {
            self.admit_guests(&written, &written);
        }
        let damaged = self.damaged(changes)?;
        if !damaged.is_empty() {
            tracing::warn!(interfaces = ?damaged, "another program has changed interfaces of Blixard");
        }
        Ok(!damaged.is_empty())
    }

    /// Has other packet filters on this host accept what guests send and receive, as long as there is a
    /// network.
    pub(crate) fn admit_guests(&self, before: &Firewall, after: &Firewall) {
        let admit = !after.networks.is_empty();
        if admit || !before.networks.is_empty() || self.filter.has_openings() {
            self.change_other_filters(admit);
        }
    }

    /// Has other packet filters on this host accept the packets of these tunnels, and of no others.
    pub(crate) fn admit_tunnels(&self, spec: Option<&MeshSpec>) {
        self.filter.set_openings(spec.map(Opening::of).unwrap_or_default());
        self.change_other_filters(self.rules(|rules| !rules.networks.is_empty()).unwrap_or(true));
    }

    fn change_other_filters(&self, admit: bool) {
        // Guests can run without the outside, and `nft::obstacles` tells the reason.
        if let Err(error) = self.filter.admit_guests(admit) {
            tracing::warn!(error = chain(&error), "cannot change the packet filter of another program");
        }
    }

    /// Finds out which of the interfaces that have changed must be ensured again.
    fn damaged(&self, changes: &Changes) -> Result<BTreeSet<String>, ChangeError> {
        let mut damaged = BTreeSet::new();
        let is_bridge = |name: &String| name.parse::<NicId>().is_err();
        if changes.addresses || changes.interfaces.keys().any(is_bridge) {
            let rules = self.filter.look(|rules| rules.networks.clone()).unwrap_or_default();
            let links: Vec<Link> = rules
                .keys()
                .filter_map(|name| self.links.find(name).transpose())
                .collect::<Result<_, _>>()?;
            damaged.extend(damage::networks(&links, &self.links.addresses()?, &rules));
        }
        if changes.missed {
            damaged.extend(self.damaged_nics(&self.links.list()?).iter().map(NicId::to_string));
        }
        let nics =
            changes.interfaces.iter().filter_map(|(name, seen)| Some((name.parse::<NicId>().ok()?, seen)));
        for (id, seen) in nics {
            let Some(nic) = self.nics.borrow().get(&id).cloned() else { continue };
            let link = match seen {
                // The last notification of an interface may be among those that were lost.
                Seen::There(link) if !changes.missed => Some(link.clone()),
                Seen::Gone if !changes.missed => None,
                _ => self.links.find(id.interface())?,
            };
            let mut is_whole = self.is_whole(&id, &nic, link.as_ref());
            // They vanish when the interface is switched off, and do not return. Most notifications are about
            // nics that netd has just made, so those are not asked for.
            let is_routed = !nic.is_new && link.as_ref().is_some_and(|link| link.controller.is_none());
            // Nics of other networks may have the same link-local address, and the host shows only one route.
            for address in nic.addresses.iter().filter(|address| is_routed && !is_shared(**address)) {
                if let Some(link) = link.as_ref().filter(|_| is_whole) {
                    is_whole = self.links.has_host_route(link.index, *address)?;
                }
            }
            if !is_whole {
                tracing::info!(nic = %id, found = ?link, "a nic is not as netd has left it");
                damaged.insert(id.to_string());
            }
            self.nics.borrow_mut().entry(id).and_modify(|nic| {
                nic.is_new = false;
                nic.is_damaged = !is_whole;
            });
        }
        Ok(damaged)
    }

    /// The nics that must be ensured again.
    fn damaged_nics(&self, links: &[Link]) -> BTreeSet<NicId> {
        let there: BTreeMap<NicId, &Link> = links.iter().filter_map(|l| Some((nic_id(l)?, l))).collect();
        let nics = self.nics.borrow();
        let broken = nics.iter().filter(|(id, nic)| !self.is_whole(id, nic, there.get(*id).copied()));
        let unknown = there.keys().filter(|id| !nics.contains_key(*id));
        broken.map(|(id, _)| id).chain(unknown).cloned().collect()
    }

    fn is_whole(&self, id: &NicId, nic: &Nic, link: Option<&Link>) -> bool {
        let group = |rules: &Firewall| {
            let is_bridged = rules.bridged.contains_key(id);
            (is_bridged, rules.networks.get(&bridge_name(&nic.network)).map(|network| network.group))
        };
        let (is_bridged, group) = self.filter.look(group).unwrap_or_default();
        let in_place = |link: &Link| match is_bridged {
            true => link.controller.is_some(),
            false => {
                link.controller.is_none()
                    && Some(link.group) == group
                    && link.mac == Some(bridge_mac(&nic.network))
            }
        };
        !nic.is_damaged && link.is_some_and(|link| link.is_up && in_place(link))
    }

    /// The largest packet of the interfaces that lead to the outside.
    fn path_mtu(&self, links: &[Link]) -> Result<Option<u32>, ChangeError> {
        let mut smallest: Option<u32> = None;
        for address in OUTSIDE {
            let index = self.links.route(address)?.and_then(|route| route.index);
            let mtu = links.iter().find(|link| Some(link.index) == index).map(|link| link.mtu);
            smallest = smallest.into_iter().chain(mtu).min();
        }
        Ok(smallest)
    }

    /// Looks at the packet filter as it was written last, or after a start of netd as the kernel has it.
    pub(crate) fn rules<T>(&self, look: impl Fn(&Firewall) -> T) -> Result<T, ChangeError> {
        match self.filter.look(&look) {
            Some(found) => Ok(found),
            None => Ok(look(&self.firewall()?)),
        }
    }

    /// The current packet filter. It is read only if it may have changed; see [`Self::read_firewall`].
    pub(crate) fn firewall(&self) -> Result<Firewall, ChangeError> {
        match self.filter.known() {
            Some(known) => Ok(known),
            None => self.read_firewall(),
        }
    }

    /// Returns the packet filter as it was written last, or after a start of netd as the kernel has it.
    /// Leaves out what belongs to interfaces that are gone.
    pub(crate) fn read_firewall(&self) -> Result<Firewall, ChangeError> {
        // The caller may bring NAT back, so outbound rules must be in place.
        self.resume_outbound()?;
        let mut found = match self.filter.written() {
            Some(written) => written,
            None => self.filter.read()?,
        };
        let links = self.links.list()?;
        let bridges: BTreeSet<&str> =
            links.iter().filter(|l| l.kind == LinkKind::Bridge).map(|l| l.name.as_str()).collect();
        let nics: BTreeSet<NicId> = links.iter().filter_map(nic_id).collect();
        found.networks.retain(|name, _| bridges.contains(name.as_str()));
        found.published.retain(|id, _| nics.contains(id));
        found.bridged.retain(|id, _| nics.contains(id));
        Ok(found)
    }
}
