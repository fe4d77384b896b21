//! Routes and neighbour entries of routed nics, by rtnetlink.

use std::io;
use std::net::IpAddr;

use blixard_netd_api::{NAMES_ADDRESS, Subnet};
use blixard_vmm_api::config::MacAddr;
use nix::libc::ESRCH;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags};
use rtnetlink::packet_route::neighbour::NeighbourState;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::{
    LinkUnspec, NeighbourMessageBuilder,
    packet_route::link::{LinkAttribute, LinkMode, State},
};

use crate::interface::{Link, LinkError};
use crate::link::Links;

/// Table of the addresses of the host (RT_TABLE_LOCAL).
const TABLE_LOCAL: u8 = 255;
/// The loopback interface is the first one of every network namespace.
const LOOPBACK: u32 = 1;

impl Links {
    /// Prepares the host's end of a nic: the hardware address of its gateway, its group, and the largest
    /// packet in bytes. Takes it off a bridge. Changes only what is different.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn set_routed(&self, link: &Link, gateway: MacAddr, group: u32, mtu: u32) -> Result<(), LinkError> {
        let mut changes = Vec::new();
        // Even the same address would empty the host's table of neighbours of this interface.
        changes.extend((link.mac != Some(gateway)).then(|| LinkAttribute::Address(gateway.0.to_vec())));
        changes.extend((link.mtu != mtu).then_some(LinkAttribute::Mtu(mtu)));
        changes.extend((link.group != group).then_some(LinkAttribute::Group(group)));
        changes.extend(link.controller.map(|_| LinkAttribute::Controller(0)));
        if !link.is_up {
            // The kernel adds no route for multicast over a dormant interface, and does not look through all
            // IPv6 routes when it is switched on. With 10,000 nics both take milliseconds. Packets pass, and
            // the packet filter answers the neighbour solicitations that guests send to multicast addresses.
            changes.push(LinkAttribute::Mode(LinkMode::Dormant));
            changes.push(LinkAttribute::OperState(State::Dormant));
        }
        if changes.is_empty() {
            return Ok(());
        }
        let mut message = LinkUnspec::new_with_ifindex(link.index).build();
        message.attributes.extend(changes);
        self.wait(self.handle.link().change(message).execute(), || format!("configure {}", link.name))
    }

    /// Adds a route to one address over an interface. Returns whether it is there; it is not if there is such
    /// a route over another interface.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn add_host_route(&self, index: u32, name: &str, address: IpAddr) -> Result<bool, LinkError> {
        let request = self.handle.route().add(host_route(index, address)).execute();
        match self.wait(request, || format!("add a route to {address} over {name}")) {
            Err(LinkError::Refused { source, .. }) if source.kind() == io::ErrorKind::AlreadyExists => {
                // Only the route over this interface has that metric. A lookup would find the oldest nic.
                if is_shared(address) {
                    return Ok(true);
                }
                self.has_host_route(index, address)
            }
            result => result.map(|()| true),
        }
    }

    /// Whether there is such a route, even if one to a VM on another host takes precedence.
    pub(crate) fn has_host_route(&self, index: u32, address: IpAddr) -> Result<bool, LinkError> {
        let found = self.route_over(address, Some(index))?;
        Ok(found.is_some_and(|route| route.index == Some(index) && route.prefix == bits(address)))
    }

    /// Removes such a route. It is not an error if there is none.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn remove_host_route(&self, index: u32, name: &str, address: IpAddr) -> Result<(), LinkError> {
        let request = self.handle.route().del(host_route(index, address)).execute();
        tolerate_absence(self.wait(request, || format!("remove the route to {address} over {name}")))
    }

    /// Has the host accept packets to the address of the name server for guests, without having it on an
    /// interface.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn accept_names(&self) -> Result<(), LinkError> {
        let request = self.handle.route().replace(names_route()).execute();
        self.wait(request, || format!("add a local route to {NAMES_ADDRESS}"))
    }

    /// Undoes [`Self::accept_names`].
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn refuse_names(&self) -> Result<(), LinkError> {
        let request = self.handle.route().del(names_route()).execute();
        tolerate_absence(self.wait(request, || format!("remove the local route to {NAMES_ADDRESS}")))
    }

    /// Gives the host's end of a nic the address of its gateway too, without a route to the subnet.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn add_gateway(&self, index: u32, name: &str, subnet: Subnet) -> Result<(), LinkError> {
        let mut request = self.handle.address().replace_ip(index, subnet.gateway, subnet.prefix);
        request.message_mut().attributes.push(AddressAttribute::Flags(AddressFlags::NoPrefixRoute));
        self.wait(request.execute(), || format!("add the address {subnet} to {name}"))
    }

    /// Notes the hardware address that belongs to an address, so that the host need not ask for it.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn add_neighbour(
        &self,
        index: u32,
        name: &str,
        address: IpAddr,
        mac: MacAddr,
    ) -> Result<(), LinkError> {
        let entry = NeighbourMessageBuilder::new()
            .ifindex(index)
            .destination(address)
            .link_layer_address(&mac.0)
            .state(NeighbourState::Permanent);
        let request = self.handle.neighbour().replace(entry.build());
        self.wait(request.execute(), || format!("add a neighbour entry for {address} on {name}"))
    }

    /// Removes such an entry. It is not an error if there is none.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn remove_neighbour(&self, index: u32, name: &str, address: IpAddr) -> Result<(), LinkError> {
        let request = self.handle.neighbour().del_neigh(index, address).execute();
        tolerate_absence(self.wait(request, || format!("remove the neighbour entry for {address} on {name}")))
    }
}

/// Ignores the error that there is no such route or entry.
fn tolerate_absence(result: Result<(), LinkError>) -> Result<(), LinkError> {
    match result {
        Err(LinkError::Refused { source, .. })
            if source.raw_os_error() == Some(ESRCH) || source.kind() == io::ErrorKind::NotFound =>
        {
            Ok(())
        }
        result => result,
    }
}

/// Whether several nics may have this address. Nics of different networks can have the same hardware address,
/// and so the same link-local one.
pub(crate) fn is_shared(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

/// The length of an address in bits.
pub(crate) fn bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

fn names_route() -> RouteMessage {
    let mut route = host_route(LOOPBACK, NAMES_ADDRESS.into());
    route.header.table = TABLE_LOCAL;
    route.header.scope = RouteScope::Host;
    route.header.kind = RouteType::Local;
    route
}

fn host_route(index: u32, address: IpAddr) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    route.header.destination_prefix_length = bits(address);
    route.header.table = RouteHeader::RT_TABLE_MAIN;
    // systemd-networkd removes routes of others when it starts again, and version 250 also those of
    // interfaces that it does not manage. It leaves only routes of the kernel alone.
    route.header.protocol = RouteProtocol::Kernel;
    route.header.scope = if address.is_ipv4() { RouteScope::Link } else { RouteScope::Universe };
    route.header.kind = RouteType::Unicast;
    route.attributes = vec![RouteAttribute::Destination(address.into()), RouteAttribute::Oif(index)];
    if is_shared(address) {
        // Two routes to one address need different metrics.
        route.attributes.push(RouteAttribute::Priority(index));
    }
    route
}
