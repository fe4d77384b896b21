//! Nics: a TAP to which the host routes the addresses of the nic. The host is the only neighbour of its
//! guest.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use blixard_netd_api::spec::{bridge_name, validate_network_name};
use blixard_netd_api::{NicId, NicSpec, Protocol, Subnet, Traffic, listening};
use blixard_vmm_api::config::{MacAddr, NICS_MAX};

use crate::error::ChangeError;
use crate::firewall::{Firewall, NicRules, Ports, link_local};
use crate::interface::{Link, LinkKind};
use crate::link::Links;
use crate::naming::{bridge_mac, is_link_local};
use crate::tap::{self, TapError};
use crate::{Node, check, connections, naming, ports, sysctl};

/// A nic that netd has ensured since it started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nic {
    /// Name of its network.
    pub network: String,
    /// Hardware address of the guest.
    pub mac: MacAddr,
    /// Its addresses, with the link-local one that follows from `mac`.
    pub addresses: Vec<IpAddr>,
    /// Whether another program has changed its interface since.
    pub is_damaged: bool,
    /// Whether netd has changed its interface since the last look at notifications.
    pub is_new: bool,
}

impl Nic {
    fn of(spec: &NicSpec) -> Self {
        let mut addresses = spec.addresses.clone();
        if addresses.iter().any(IpAddr::is_ipv6) {
            addresses.push(link_local(spec.mac).into());
        }
        Self { network: spec.network.clone(), mac: spec.mac, addresses, is_damaged: false, is_new: true }
    }
}

impl Node {
    /// Creates or repairs a nic. With `open`, returns its TAP.
    ///
    /// # Errors
    /// See [`ChangeError`]. If the nic did not exist before, it does not exist afterwards; if it did, the
    /// next call completes the change.
    pub fn ensure_nic(&self, spec: &NicSpec, open: bool) -> Result<Option<OwnedFd>, ChangeError> {
        validate_network_name(&spec.network).map_err(ChangeError::Invalid)?;
        let mut spec = spec.clone();
        if !sysctl::has_ipv6() {
            spec.addresses.retain(IpAddr::is_ipv4);
        }
        let spec = &spec;
        // A bridge without a group is from an earlier version of netd, and must be ensured first.
        let bridge = self.known_bridge(&bridge_name(&spec.network))?.filter(|bridge| bridge.group != 0);
        let bridge = bridge.ok_or_else(|| ChangeError::NoNetwork(spec.network.clone()))?;
        let subnets = self.subnets(&bridge)?;
        check::nic(spec, &subnets).map_err(ChangeError::Invalid)?;
        let ports = ports::of(spec).map_err(ChangeError::Invalid)?;
        let known = self.known_tap(&spec.id)?;
        let gateway = known.is_none().then(|| bridge_mac(&spec.network));
        let tap = match tap::open_with(spec.id.interface(), gateway) {
            Ok(tap) => Some(tap),
            // A TAP that is in use has the right type, otherwise its user could not use it.
            Err(TapError::Busy(_)) if !open => None,
            Err(error) => return Err(error.into()),
        };
        let result = self.connect(spec, ports, tap.is_some(), &bridge);
        let result = result.and_then(|()| self.note_nic(spec, known.is_none()));
        if result.is_err() && known.is_none() {
            // Return the original error. What cannot be undone now is removed by the next request about this
            // nic.
            let released = self.release_one_nic(&spec.id);
            if let Err(error) = released.and_then(|tap| delete_taps(&self.links, tap.as_slice())) {
                tracing::warn!(nic = %spec.id, %error, "cannot remove a nic that was only partly created");
            }
        }
        result.map(|()| tap.filter(|_| open))
    }

    /// Removes a nic, even if its TAP is open. The first nic of a VM takes the others with it, because the
    /// agent does not record how many a VM had.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn remove_nic(&self, id: &NicId) -> Result<(), ChangeError> {
        delete_taps(&self.links, &self.release_nic(id)?)
    }

    /// Like [`Self::remove_nic`], but only switches the TAPs off, and returns them for [`delete_taps`].
    pub(crate) fn release_nic(&self, id: &NicId) -> Result<Vec<Link>, ChangeError> {
        let mut taps = vec![];
        if *id == id.sibling(0) {
            for other in (1..).take(NICS_MAX - 1).map(|index| id.sibling(index)) {
                let is_known = self.nics.borrow().contains_key(&other);
                if is_known || self.known_tap(&other)?.is_some() {
                    taps.extend(self.release_one_nic(&other)?);
                }
            }
        }
        taps.extend(self.release_one_nic(id)?);
        Ok(taps)
    }

    fn release_one_nic(&self, id: &NicId) -> Result<Option<Link>, ChangeError> {
        let link = self.known_tap(id)?;
        self.note_removal(id);
        // This must come first: after an interruption, the agent repeats the request only while the TAP
        // exists.
        if self.rules(|rules| rules.published.contains_key(id) || rules.bridged.contains_key(id))? {
            let mut firewall = self.firewall()?;
            let before = firewall.published.remove(id).unwrap_or_default();
            firewall.bridged.remove(id);
            self.filter.apply(&firewall)?;
            self.redirect_datagrams(&before, &Ports::new())?;
        }
        self.filter.forget_arp(id);
        if let Some(link) = &link {
            self.links.down(link.index, &link.name)?;
            // A guest that still runs may have added entries meanwhile.
            self.filter.forget_arp(id);
        }
        // This must come last, because the guest may still run.
        self.set_outbound(id, &Default::default())?;
        self.nics.borrow_mut().remove(id);
        Ok(link)
    }

    /// The traffic counters of a nic.
    ///
    /// # Errors
    /// There is no such nic, or the kernel's error.
    pub fn traffic(&self, id: &NicId) -> Result<Traffic, ChangeError> {
        self.links
            .traffic(id.interface())?
            .ok_or_else(|| ChangeError::Invalid(format!("there is no nic {id}")))
    }

    /// Connects an open TAP. `is_free` tells that no VM uses it.
    fn connect(&self, spec: &NicSpec, ports: Ports, is_free: bool, bridge: &Link) -> Result<(), ChangeError> {
        let name = spec.id.interface();
        let link = self.links.get(name)?;
        self.limit_nic(spec, &link)?;
        // The guest knows its neighbours on the bridge by their hardware addresses, so it stays there.
        // Outbound rules apply only to routed nics.
        let stays = !is_free
            && spec.outbound.is_open()
            && self.rules(|rules| rules.bridged.contains_key(&spec.id))?;
        if !ports.is_empty() || spec.addresses.iter().any(|vm| self.transit.borrow().is_published(*vm)) {
            // The host itself may call its published ports from 127.0.0.1.
            sysctl::route_loopback(if stays { &bridge.name } else { name })?;
        }
        if spec.standby {
            // A move can still be refused now, but not after the handover.
            self.refuse_ports(spec, &ports)?;
        }
        self.filter_nic(spec, if spec.standby { Ports::new() } else { ports }, stays)?;
        let nic = Nic::of(spec);
        if stays {
            self.connect_to_bridge(spec, link.index, bridge)?;
        } else {
            self.route(&spec.id, &link, &nic, bridge)?;
        }
        // This comes last, because only now it is certain that no other nic has these addresses.
        self.ensure_backstop(spec, &link);
        self.nics.borrow_mut().insert(spec.id.clone(), nic);
        Ok(())
    }

    /// Refuses ports that a nic could not publish.
    fn refuse_ports(&self, spec: &NicSpec, ports: &Ports) -> Result<(), ChangeError> {
        self.rules(|rules| refuse_clash(&spec.id, ports, rules))??;
        refuse_taken(ports, None)
    }

    /// Changes the packet filter if a nic needs that: because of its ports, or because it is on a bridge.
    fn filter_nic(&self, spec: &NicSpec, ports: Ports, bridged: bool) -> Result<(), ChangeError> {
        let rules =
            bridged.then(|| NicRules { mac: spec.mac, addresses: spec.addresses.iter().copied().collect() });
        let ports = (!ports.is_empty()).then_some(ports);
        let is_done = |all: &Firewall| {
            all.published.get(&spec.id) == ports.as_ref() && all.bridged.get(&spec.id) == rules.as_ref()
        };
        if self.rules(|all| is_done(all) && refuse_double(spec, all).is_ok())? {
            return Ok(());
        }
        let mut firewall = self.firewall()?;
        let none = Ports::new();
        let wanted = ports.as_ref().unwrap_or(&none);
        if refuse_double(spec, &firewall).is_err()
            || ports::clash(&spec.id, wanted, &firewall.published).is_some()
        {
            // Another program may have removed the TAP of the other nic.
            firewall = self.read_firewall()?;
            refuse_double(spec, &firewall)?;
            refuse_clash(&spec.id, wanted, &firewall)?;
        }
        if firewall.published.get(&spec.id) != ports.as_ref() {
            refuse_taken(wanted, firewall.published.get(&spec.id))?;
        }
        let before = firewall.published.remove(&spec.id).unwrap_or_default();
        firewall.bridged.remove(&spec.id);
        firewall.published.extend(ports.clone().map(|ports| (spec.id.clone(), ports)));
        firewall.bridged.extend(rules.map(|rules| (spec.id.clone(), rules)));
        self.filter.apply(&firewall)?;
        self.redirect_datagrams(&before, &ports.unwrap_or_default())
    }

    /// Has the datagrams of known senders go where changed ports lead now. See [`connections`].
    fn redirect_datagrams(&self, before: &Ports, now: &Ports) -> Result<(), ChangeError> {
        let mut ports = before.keys().chain(now.keys());
        if before == now || ports.all(|port| port.protocol != Protocol::Udp) {
            return Ok(());
        }
        // The senders that a VM had when it moved away still reach it through this host.
        if now.is_empty() && before.values().all(|vm| self.moves.borrow().has_left(vm.ip())) {
            return Ok(());
        }
        let own = self.own_addresses()?;
        if let Err(error) =
            connections::forget(before, now, self.marks, |to| to.is_loopback() || own.contains(&to))
        {
            tracing::warn!(%error, "senders of datagrams must pause before they reach a port that has changed");
        }
        Ok(())
    }

    /// Removes the entries of connections that began while another program had removed the packet filter. See
    /// [`connections`].
    pub(crate) fn renew_connections(&self, firewall: &Firewall) -> Result<(), ChangeError> {
        let own = self.own_addresses()?;
        let nics = self.nics.borrow();
        let guests: BTreeSet<IpAddr> = nics.values().flat_map(|nic| nic.addresses.iter().copied()).collect();
        let ports: Ports = firewall.published.values().flatten().map(|(port, to)| (*port, *to)).collect();
        let is_own = |address: IpAddr| address.is_loopback() || own.contains(&address);
        // The kernel is asked, because a restarted netd may not have the routing yet.
        let tunnel = self.links.find(naming::VXLAN)?.map(|link| link.index);
        let is_remote = |address| {
            tunnel.is_some() && self.links.route(address).ok().flatten().and_then(|it| it.index) == tunnel
        };
        let leaves_cluster =
            |from, to| guests.contains(&from) && !guests.contains(&to) && !is_own(to) && !is_remote(to);
        if let Err(error) = connections::forget_lost(&ports, leaves_cluster, is_own) {
            tracing::warn!(%error, "connections that guests have just begun may not get an answer");
        }
        self.renew_transit()
    }

    pub(crate) fn own_addresses(&self) -> Result<BTreeSet<IpAddr>, ChangeError> {
        Ok(self.links.addresses()?.iter().map(|found| found.subnet.gateway).collect())
    }

    /// Leads the addresses of a nic to its TAP. What is right already stays untouched, because the guest may
    /// be running.
    fn route(&self, id: &NicId, link: &Link, nic: &Nic, bridge: &Link) -> Result<(), ChangeError> {
        let (index, name) = (link.index, link.name.as_str());
        // The address of the gateway is that of the bridge, because guests may have learned it there: those
        // that continue from a snapshot, or were told that their neighbours are on the link.
        let gateway = bridge_mac(&nic.network);
        if !link.is_up {
            self.links.forbid_own_address(index, name)?;
        }
        self.links.set_routed(link, gateway, bridge.group, bridge.mtu)?;
        sysctl::answer_for_others(name)?;
        if sysctl::answers_for_own_addresses_only(name) {
            for subnet in self.subnets(bridge)?.iter().filter(|subnet| subnet.gateway.is_ipv4()) {
                self.links.add_gateway(index, name, *subnet)?;
            }
        }
        if nic.addresses.iter().any(IpAddr::is_ipv6) {
            sysctl::enable_ipv6(name)?;
            sysctl::route_without_link(name)?;
        }
        if !link.is_up {
            self.links.up(index, name)?;
        }
        let before = self.nics.borrow().get(id).cloned();
        for old in before.iter().flat_map(|nic| &nic.addresses).filter(|old| !nic.addresses.contains(old)) {
            self.links.remove_host_route(index, name, *old)?;
            self.links.remove_neighbour(index, name, *old)?;
        }
        for address in &nic.addresses {
            self.links.add_neighbour(index, name, *address, nic.mac)?;
            if !self.links.add_host_route(index, name, *address)? {
                let other = self.holder(*address)?;
                return Err(ChangeError::Conflict(format!("addresses: {address} belongs to {other}")));
            }
        }
        Ok(())
    }

    /// Names the interface to which the host sends packets for an address.
    fn holder(&self, address: IpAddr) -> Result<String, ChangeError> {
        let index = self.links.route(address)?.and_then(|route| route.index);
        let links = self.links.list()?;
        let link = links.iter().find(|link| Some(link.index) == index);
        Ok(link.map_or_else(
            || "another interface".into(),
            |link| match link.name.parse::<NicId>() {
                Ok(id) => format!("the nic {id}"),
                Err(_) => format!("the interface {}", link.name),
            },
        ))
    }

    /// Connects the TAP of a VM that started before nics were routed.
    fn connect_to_bridge(&self, spec: &NicSpec, index: u32, bridge: &Link) -> Result<(), ChangeError> {
        let name = spec.id.interface();
        self.links.forbid_own_address(index, name)?;
        self.links.set_mtu(index, name, bridge.mtu)?;
        self.links.attach(index, bridge.index, name)?;
        self.links.add_forwarding(index, name, spec.mac)?;
        Ok(self.links.up(index, name)?)
    }

    /// The TAP of a nic, or `None` if there is no interface of this name.
    fn known_tap(&self, id: &NicId) -> Result<Option<Link>, ChangeError> {
        match self.links.find(id.interface())? {
            Some(link) if link.kind != LinkKind::Tun => {
                Err(ChangeError::Conflict(format!("the interface {id} exists and is not a TAP")))
            }
            found => Ok(found),
        }
    }

    /// The subnets of a network. The list of all addresses takes the longer the more interfaces there are, so
    /// it is read only if netd has not ensured the network since it started.
    fn subnets(&self, bridge: &Link) -> Result<Vec<Subnet>, ChangeError> {
        if let Some(known) = self.subnets.borrow().get(&bridge.name) {
            return Ok(known.clone());
        }
        let addresses = self.links.addresses()?;
        let own = addresses.iter().filter(|a| a.index == bridge.index && !is_link_local(a));
        Ok(own.map(|address| address.subnet).collect())
    }
}

/// Deletes the TAPs of released nics. The kernel waits some 15 ms for RCU, so this needs no [`Node`].
pub(crate) fn delete_taps(links: &Links, taps: &[Link]) -> Result<(), ChangeError> {
    Ok(taps.iter().try_for_each(|tap| links.remove(tap.index, &tap.name))?)
}

/// Refuses an address that a nic on a bridge has. That of a routed nic is refused when its route is added.
fn refuse_double(spec: &NicSpec, firewall: &Firewall) -> Result<(), ChangeError> {
    for (id, other) in firewall.bridged.iter().filter(|(id, _)| **id != spec.id) {
        if let Some(address) = spec.addresses.iter().find(|address| other.addresses.contains(address)) {
            return Err(ChangeError::Conflict(format!("addresses: {address} belongs to the nic {id}")));
        }
    }
    Ok(())
}

/// Refuses ports that another nic has.
fn refuse_clash(id: &NicId, ports: &Ports, firewall: &Firewall) -> Result<(), ChangeError> {
    let Some((port, other)) = ports::clash(id, ports, &firewall.published) else { return Ok(()) };
    let port = ports::show(&port);
    Err(ChangeError::PortTaken(format!("the port {port} of the host leads to the nic {other}")))
}

/// Refuses ports on which a process of the host listens, unless they led to the nic before.
fn refuse_taken(ports: &Ports, before: Option<&Ports>) -> Result<(), ChangeError> {
    if ports.is_empty() {
        return Ok(());
    }
    let listening = listening::read().map_err(ChangeError::Sockets)?;
    match ports::taken(ports, before, &listening) {
        None => Ok(()),
        Some((port, socket)) => Err(ChangeError::PortTaken(ports::taken_by(&port, &socket))),
    }
}
