//! Networks: a bridge that has the addresses of the gateway. Its nics are not attached to it, except for
//! those of VMs that started before nics were routed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use blixard_netd_api::spec::{bridge_name, validate_network_name};
use blixard_netd_api::{NetworkSpec, Subnet};

use crate::error::ChangeError;
use crate::firewall::{Firewall, NetworkRules, link_local, network_of, ports_by_network};
use crate::interface::{Address, Link, LinkKind};
use crate::naming::{PREFIX_MIN, bridge_mac, fnv, is_link_local, network_name, nic_id};
use crate::{Node, check, sysctl};

/// Groups of interfaces for networks. Operators use small numbers.
const GROUP_MIN: u32 = 1 << 24;
const GROUP_MAX: u32 = (1 << 25) - 1;

/// Longest wait for a new gateway. It usually takes less than a millisecond.
const ACCEPT_TIME_MAX: Duration = Duration::from_secs(1);
/// Pause between looks at it.
const ACCEPT_PAUSE: Duration = Duration::from_millis(1);

impl Node {
    /// Creates or repairs a network.
    ///
    /// # Errors
    /// See [`ChangeError`]. What was done before the error stays, and the next call completes it.
    pub fn ensure_network(&self, spec: &NetworkSpec) -> Result<(), ChangeError> {
        check::network(spec).map_err(ChangeError::Invalid)?;
        let spec = possible(spec)?;
        let bridge = spec.interface();
        let links = self.links.list()?;
        let addresses = self.links.addresses()?;
        let known = self.known_bridge(&bridge)?;
        let known = known.as_ref();
        let spec = &without_overlap(spec, known, &links, &addresses)?;
        if known.is_none() {
            self.warn_of_routes(spec, &links)?;
        }
        let mut firewall = self.firewall()?;
        self.refuse_gateway_in_use(spec, &firewall)?;
        self.guard_forwarding(true)?;
        allow_forwarding(spec)?;

        let before = firewall.clone();
        let gateways = spec.subnets.iter().map(|subnet| subnet.gateway).collect();
        let group = group(&bridge, known, &links, &firewall);
        let allowed = spec.allowed.iter().cloned().collect();
        let allowed_ports = ports_by_network(&spec.allowed_ports);
        let rules = NetworkRules { group, outbound: spec.nat, gateways, allowed, allowed_ports };
        firewall.networks.insert(bridge.clone(), rules);
        self.group_bridges(&mut firewall, &links)?;
        self.filter.apply(&firewall)?;
        self.admit_guests(&before, &firewall);

        let mac = bridge_mac(&spec.name);
        let index = match known {
            Some(link) => link.index,
            None => self.links.add_bridge(&bridge, mac)?,
        };
        self.links.set_bridge(index, &bridge, group, spec.mtu)?;
        if known.is_some_and(|link| link.mac != Some(mac)) {
            self.links.set_mac(index, &bridge, mac)?;
        }
        if spec.subnets.iter().any(|subnet| subnet.gateway.is_ipv6()) {
            sysctl::enable_ipv6(&bridge)?;
        }
        let has_new = self.set_addresses(index, &bridge, spec, &addresses)?;
        self.links.up(index, &bridge)?;
        if has_new {
            self.await_gateway(spec)?;
        }
        self.links.accept_names()?;
        self.subnets.borrow_mut().insert(bridge.clone(), spec.subnets.clone());
        // For guests on the bridge, and only for addresses that are elsewhere.
        sysctl::answer_for_others(&bridge)?;
        let is_nic =
            |link: &&Link| nic_id(link).is_some() && (link.controller == Some(index) || link.group == group);
        for nic in links.iter().filter(is_nic).filter(|nic| nic.mtu != u32::from(spec.mtu)) {
            self.links.set_mtu(nic.index, &nic.name, spec.mtu.into())?;
        }
        Ok(())
    }

    /// Removes a network that has no nics.
    ///
    /// # Errors
    /// [`ChangeError::InUse`] while it has nics, or the kernel's error.
    pub fn remove_network(&self, name: &str) -> Result<(), ChangeError> {
        validate_network_name(name).map_err(ChangeError::Invalid)?;
        let bridge = bridge_name(name);
        self.subnets.borrow_mut().remove(&bridge);
        let mut firewall = self.firewall()?;
        let before = firewall.clone();
        firewall.networks.remove(&bridge);
        if let Some(link) = self.known_bridge(&bridge)? {
            let links = self.links.list()?;
            let is_routed = |nic: &Link| link.group != 0 && nic.group == link.group && nic_id(nic).is_some();
            let users: Vec<&Link> =
                links.iter().filter(|user| user.controller == Some(link.index) || is_routed(user)).collect();
            if let Some(first) = users.first() {
                return Err(ChangeError::InUse {
                    network: name.to_owned(),
                    count: users.len(),
                    example: first.name.clone(),
                });
            }
            // This must come before the removal of the bridge: after an interruption, the agent repeats the
            // request only while the bridge exists.
            self.admit_guests(&before, &firewall);
            self.links.remove(link.index, &bridge)?;
        }
        if firewall.networks.is_empty() {
            self.links.refuse_names()?;
        }
        self.filter.apply(&firewall)?;
        self.release_forwarding(&firewall)
    }

    /// Puts all bridges into the groups by which the packet filter knows them. Those of earlier versions have
    /// none. This must come before the new rules, because guests are cut off while the two differ.
    fn group_bridges(&self, firewall: &mut Firewall, links: &[Link]) -> Result<(), ChangeError> {
        let without = firewall.networks.iter().filter(|(_, rules)| rules.group == 0);
        for name in without.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            let known = links.iter().find(|link| link.name == name);
            let group = group(&name, known, links, firewall);
            firewall.networks.entry(name).and_modify(|rules| rules.group = group);
        }
        for link in links.iter().filter(|link| network_name(link).is_some()) {
            if let Some(rules) = firewall.networks.get(&link.name).filter(|rules| rules.group != link.group) {
                self.links.set_group(link.index, &link.name, rules.group)?;
            }
        }
        Ok(())
    }

    fn refuse_gateway_in_use(&self, spec: &NetworkSpec, firewall: &Firewall) -> Result<(), ChangeError> {
        let nics = self.nics.borrow();
        for subnet in &spec.subnets {
            let bridged = firewall.bridged.iter().find(|(_, nic)| nic.addresses.contains(&subnet.gateway));
            let routed = nics.iter().find(|(_, nic)| nic.addresses.contains(&subnet.gateway));
            if let Some(id) = bridged.map(|(id, _)| id).or(routed.map(|(id, _)| id)) {
                return Err(ChangeError::Conflict(format!(
                    "subnets: {subnet}: the nic {id} has this address"
                )));
            }
        }
        Ok(())
    }

    /// Warns of routes of the host that a new network hides, because the kernel prefers longer prefixes.
    fn warn_of_routes(&self, spec: &NetworkSpec, links: &[Link]) -> Result<(), ChangeError> {
        for subnet in &spec.subnets {
            if let Some(route) = self.links.route(subnet.gateway)?.filter(|route| route.prefix >= PREFIX_MIN)
            {
                let interface = links.iter().find(|link| Some(link.index) == route.index);
                if interface.is_some_and(|link| link.name == crate::naming::VXLAN) {
                    continue;
                }
                tracing::warn!(
                    network = spec.name,
                    %subnet,
                    prefix = route.prefix,
                    interface = interface.map_or("?", |link| &link.name),
                    "the host has a route to addresses of this network; it can no longer use it for them"
                );
            }
        }
        Ok(())
    }

    /// The bridge of this name, or `None` if there is no interface of this name.
    pub(crate) fn known_bridge(&self, bridge: &str) -> Result<Option<Link>, ChangeError> {
        match self.links.find(bridge)? {
            Some(link) if link.kind != LinkKind::Bridge => {
                Err(ChangeError::Conflict(format!("the interface {bridge} exists and is not a bridge")))
            }
            found => Ok(found),
        }
    }

    /// Returns whether addresses were added.
    fn set_addresses(
        &self,
        index: u32,
        bridge: &str,
        spec: &NetworkSpec,
        found: &[Address],
    ) -> Result<bool, ChangeError> {
        let mut wanted = spec.subnets.clone();
        if wanted.iter().any(|subnet| subnet.gateway.is_ipv6()) {
            // The kernel adds this address only once, when the bridge comes up, but neighbours always need it
            // (RFC 4291 section 2.8).
            wanted.push(Subnet { gateway: link_local(bridge_mac(&spec.name)).into(), prefix: 64 });
        }
        let own: Vec<&Address> = found.iter().filter(|a| a.index == index).collect();
        for old in own.iter().filter(|a| !is_link_local(a) && !wanted.contains(&a.subnet)) {
            self.links.remove_address(old, bridge)?;
        }
        wanted.retain(|subnet| !own.iter().any(|address| address.subnet == *subnet));
        for new in &wanted {
            self.links.add_address(index, bridge, *new)?;
        }
        Ok(!wanted.is_empty())
    }

    /// Waits until the host accepts packets to the IPv6 address of the gateway. The kernel adds the route for
    /// that in a work queue, after it has replied (`addrconf_dad_work` in net/ipv6/addrconf.c). Until then it
    /// looks for the gateway on the bridge, and the first packets of a guest would be lost.
    fn await_gateway(&self, spec: &NetworkSpec) -> Result<(), ChangeError> {
        let until = Instant::now() + ACCEPT_TIME_MAX;
        let gateways = spec.subnets.iter().map(|subnet| subnet.gateway);
        for gateway in gateways.filter(IpAddr::is_ipv6) {
            while !self.links.route(gateway)?.is_some_and(|route| route.is_local) {
                if Instant::now() > until {
                    tracing::warn!(%gateway, "the host does not accept packets to this gateway yet");
                    return Ok(());
                }
                std::thread::sleep(ACCEPT_PAUSE);
            }
        }
        Ok(())
    }
}

/// The network without what this host cannot have: IPv6, if its kernel has none.
fn possible(spec: &NetworkSpec) -> Result<NetworkSpec, ChangeError> {
    let mut spec = spec.clone();
    if !sysctl::has_ipv6() {
        spec.subnets.retain(|subnet| subnet.gateway.is_ipv4());
        if spec.subnets.is_empty() {
            let reason = "subnets: the network has only IPv6, and the kernel of this host has none";
            return Err(ChangeError::Conflict(reason.into()));
        }
    }
    Ok(spec)
}

/// Refuses a network that overlaps with another interface. A further subnet is left out instead, so that the
/// nics in the other subnets keep working.
fn without_overlap(
    mut spec: NetworkSpec,
    own: Option<&Link>,
    links: &[Link],
    addresses: &[Address],
) -> Result<NetworkSpec, ChangeError> {
    let first = spec.subnets.iter().copied().find(|subnet| subnet.gateway.is_ipv4());
    // Nics may have the address of their gateway.
    let nics: BTreeSet<u32> = links.iter().filter(|l| nic_id(l).is_some()).map(|l| l.index).collect();
    let others = addresses.iter().filter(|a| own.is_none_or(|link| link.index != a.index));
    for address in others.filter(|a| !nics.contains(&a.index)) {
        spec.subnets.retain(|subnet| {
            let stays = subnet.gateway.is_ipv6()
                || Some(*subnet) == first
                || !check::overlap(*subnet, address.subnet);
            if !stays {
                tracing::warn!(%subnet, other = %address.subnet, "a subnet overlaps an address of this host");
            }
            stays
        });
        if let Some(subnet) = spec.subnets.iter().find(|subnet| check::overlap(**subnet, address.subnet)) {
            let holder = links.iter().find(|link| link.index == address.index);
            return Err(ChangeError::Conflict(format!(
                "subnets: {subnet} overlaps {} of the interface {}. Give that interface other addresses (for \
                 Podman with `default_subnet` in containers.conf), or create the cluster again with another \
                 `network-v4`",
                address.subnet,
                holder.map_or("?", |link| &link.name)
            )));
        }
    }
    Ok(spec)
}

/// The group of a network's interfaces: the one that its bridge has, or a free one.
fn group(bridge: &str, known: Option<&Link>, links: &[Link], firewall: &Firewall) -> u32 {
    let mut others: BTreeSet<u32> =
        links.iter().filter(|l| network_name(l).is_some() && l.name != bridge).map(|l| l.group).collect();
    others.extend(firewall.networks.iter().filter(|(name, _)| *name != bridge).map(|(_, rules)| rules.group));
    let written = firewall.networks.get(bridge).map(|rules| rules.group).filter(|group| *group > 0);
    let kept = written.or(known.map(|link| link.group)).filter(|group| *group >= GROUP_MIN);
    // Nearly always the same one after a loss of the bridge, so that its nics still belong to it.
    let [a, b, c, ..] = fnv(network_of(bridge)).to_be_bytes();
    let first = u32::from_be_bytes([1, a, b, c]);
    let free = (first..=GROUP_MAX).chain(GROUP_MIN..first).find(|group| !others.contains(group));
    kept.filter(|group| !others.contains(group)).or(free).unwrap_or(first)
}

fn allow_forwarding(spec: &NetworkSpec) -> Result<(), ChangeError> {
    if spec.subnets.iter().any(|subnet| subnet.gateway.is_ipv4()) {
        sysctl::forward_v4()?;
    }
    if spec.subnets.iter().any(|subnet| subnet.gateway.is_ipv6()) {
        sysctl::forward_v6()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_bridge_is_unicast_local_and_depends_on_the_name_alone() {
        let a = bridge_mac("default");
        assert!(a.is_unicast() && a.0[0] & 2 == 2);
        assert_eq!(a, bridge_mac("default"));
        assert_ne!(a, bridge_mac("default2"));
    }
}
