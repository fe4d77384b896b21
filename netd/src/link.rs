//! Interfaces, their addresses and the forwarding entries of bridges, by rtnetlink.
//!
//! Blocking calls on top of an async library. Its runtime has one thread, and only runs while a call waits.

use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use blixard_netd_api::{Subnet, Traffic};
use blixard_vmm_api::config::MacAddr;
use futures::StreamExt;
use nix::libc::{EACCES, EAFNOSUPPORT, EHOSTUNREACH, EINVAL, ENETUNREACH, ENODEV};
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{
    AfSpecInet6, AfSpecUnspec, BridgeGroupFwdMask, BridgeStpState, In6AddrGenMode, InfoKind, LinkAttribute,
    LinkFlags, LinkInfo, LinkMessage,
};
use rtnetlink::packet_route::neighbour::{NeighbourFlags, NeighbourState};
use rtnetlink::packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{Handle, LinkBridge, LinkBridgePort, LinkUnspec, NeighbourMessageBuilder};
use tokio::runtime::Runtime;

use crate::interface::{Address, Link, LinkError, LinkKind};
use crate::link_list::{self, Lister};

/// Longest wait for a reply of the kernel. It replies at once, so this only ends the wait for a reply that
/// was lost.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// Bit of the group address 01:80:c2:00:00:0e. If frames to this group are not forwarded, they reach the
/// host's IP past every hook of the packet filter, whatever they contain (br_handle_frame in
/// net/bridge/br_input.c).
const LLDP_GROUP: BridgeGroupFwdMask = BridgeGroupFwdMask::from_bits_retain(1 << 0xe);

/// A route of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// Number of the interface, unless there are several.
    pub index: Option<u32>,
    /// Length of its prefix: 0 for a default route.
    pub prefix: u8,
    /// It leads to the host itself.
    pub is_local: bool,
}

/// A connection to the kernel.
pub struct Links {
    runtime: Runtime,
    pub(crate) handle: Handle,
    lister: Lister,
}

impl Links {
    /// Connects, in the network namespace of the calling thread.
    ///
    /// # Errors
    /// [`LinkError::Connect`].
    pub fn connect() -> Result<Self, LinkError> {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(LinkError::Connect)?;
        let entered = runtime.enter();
        let (connection, handle, _) = rtnetlink::new_connection().map_err(LinkError::Connect)?;
        drop(entered);
        runtime.spawn(connection);
        Ok(Self { runtime, handle, lister: Lister::connect().map_err(LinkError::Connect)? })
    }

    /// All interfaces.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn list(&self) -> Result<Vec<Link>, LinkError> {
        self.lister
            .list()
            .map_err(|source| LinkError::Refused { operation: "list the interfaces".into(), source })
    }

    /// All addresses of all interfaces.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn addresses(&self) -> Result<Vec<Address>, LinkError> {
        let messages =
            crate::dump::list(&RouteNetlinkMessage::GetAddress(AddressMessage::default()), "addresses")?;
        Ok(messages.into_iter().filter_map(read_address).collect())
    }

    /// Finds the route that the host uses for an address, if there is one. Nothing is sent.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn route(&self, address: IpAddr) -> Result<Option<Route>, LinkError> {
        self.route_over(address, None)
    }

    /// Like [`Self::route`]. With the number of an interface, it ignores the routes over others.
    pub(crate) fn route_over(&self, address: IpAddr, index: Option<u32>) -> Result<Option<Route>, LinkError> {
        let mut question = RouteMessage::default();
        question.attributes.extend(index.map(RouteAttribute::Oif));
        let (family, bits) =
            if address.is_ipv4() { (AddressFamily::Inet, 32) } else { (AddressFamily::Inet6, 128) };
        question.header.address_family = family;
        question.header.destination_prefix_length = bits;
        // The route itself instead of what follows from it for this address.
        question.header.flags = RouteFlags::FibMatch;
        question.attributes.push(RouteAttribute::Destination(address.into()));
        let answer =
            async { Box::pin(self.handle.route().lookup(question)?.execute()).next().await.transpose() };
        let message = match self.wait(answer, || format!("find the route to {address}")) {
            Err(LinkError::Refused { source, .. }) if is_unreachable(&source) => None,
            result => result?,
        };
        Ok(message.map(|message| Route {
            index: message.attributes.iter().find_map(|attribute| match attribute {
                RouteAttribute::Oif(index) => Some(*index),
                _ => None,
            }),
            prefix: message.header.destination_prefix_length,
            is_local: message.header.kind == RouteType::Local,
        }))
    }

    /// Creates a bridge, which is not up yet, and returns its number. It has its hardware address from the
    /// beginning, because udev would give another one to a bridge whose address is random.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn add_bridge(&self, name: &str, mac: MacAddr) -> Result<u32, LinkError> {
        let message = LinkBridge::new(name).address(mac.0.to_vec()).build();
        self.wait(self.handle.link().add(message).execute(), || format!("create the bridge {name}"))?;
        Ok(self.get(name)?.index)
    }

    /// Configures a bridge: no spanning tree, no delay, no snooping, its group and the largest packet in
    /// bytes. Frames for the LLDP group are forwarded like any other.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn set_bridge(&self, index: u32, name: &str, group: u32, mtu: u16) -> Result<(), LinkError> {
        // By number only: up to Linux 6.1 a name in the message counts as renaming, which fails while a
        // bridge is up.
        let message = rtnetlink::LinkMessageBuilder::<LinkBridge>::new_with_info_kind(InfoKind::Bridge)
            .ifindex(index)
            .stp_state(BridgeStpState::Disabled)
            .forward_delay(0)
            .mcast_snooping(false)
            .group_fwd_mask(LLDP_GROUP)
            .link_group(group)
            .mtu(mtu.into())
            .build();
        self.wait(self.handle.link().change(message).execute(), || format!("configure the bridge {name}"))
    }

    /// Sets the hardware address of an interface. This empties the host's table of its neighbours, even if
    /// the address stays the same.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn set_mac(&self, index: u32, name: &str, mac: MacAddr) -> Result<(), LinkError> {
        let message = LinkUnspec::new_with_ifindex(index).address(mac.0.to_vec()).build();
        self.wait(self.handle.link().change(message).execute(), || {
            format!("set the hardware address of {name}")
        })
    }

    /// Switches an interface on.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn up(&self, index: u32, name: &str) -> Result<(), LinkError> {
        let message = LinkUnspec::new_with_ifindex(index).up().build();
        self.wait(self.handle.link().change(message).execute(), || format!("bring {name} up"))
    }

    /// Switches an interface off, which removes its routes and neighbours. It is not an error if it is gone.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn down(&self, index: u32, name: &str) -> Result<(), LinkError> {
        let message = LinkUnspec::new_with_ifindex(index).down().build();
        match self.wait(self.handle.link().change(message).execute(), || format!("bring {name} down")) {
            Err(LinkError::Refused { source, .. }) if is_absent(&source) => Ok(()),
            result => result,
        }
    }

    /// Sets the largest packet of an interface, in bytes.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn set_mtu(&self, index: u32, name: &str, mtu: u32) -> Result<(), LinkError> {
        let message = LinkUnspec::new_with_ifindex(index).mtu(mtu).build();
        self.wait(self.handle.link().change(message).execute(), || format!("set the mtu of {name}"))
    }

    /// Sets the group of an interface.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn set_group(&self, index: u32, name: &str, group: u32) -> Result<(), LinkError> {
        let message = LinkUnspec::new_with_ifindex(index).link_group(group).build();
        self.wait(self.handle.link().change(message).execute(), || format!("set the group of {name}"))
    }

    /// Keeps the host from creating a link-local address for an interface.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn forbid_own_address(&self, index: u32, name: &str) -> Result<(), LinkError> {
        let none = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)]);
        let message = LinkUnspec::new_with_ifindex(index)
            .append_attribute(LinkAttribute::AfSpecUnspec(vec![none]))
            .build();
        let request = self.handle.link().change(message).execute();
        match self.wait(request, || format!("disable automatic addresses of {name}")) {
            // A host without IPv6 creates none.
            Err(LinkError::Refused { source, .. }) if source.raw_os_error() == Some(EAFNOSUPPORT) => Ok(()),
            result => result,
        }
    }

    /// Attaches an interface to a bridge, as a port that learns no addresses and gets no frames for unknown
    /// ones.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn attach(&self, port: u32, bridge: u32, name: &str) -> Result<(), LinkError> {
        let message = LinkUnspec::new_with_ifindex(port).controller(bridge).build();
        let what = || format!("attach {name} to its bridge");
        self.wait(self.handle.link().change(message).execute(), what)?;
        let message = LinkBridgePort::new(port).learning(false).flood(false).hairpin(false).build();
        self.wait(self.handle.link().set_port(message).execute(), what)
    }

    /// Adds a forwarding entry: the bridge of `port` sends frames for this hardware address there.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn add_forwarding(&self, port: u32, name: &str, mac: MacAddr) -> Result<(), LinkError> {
        let entry = NeighbourMessageBuilder::new()
            .family(AddressFamily::Bridge)
            .ifindex(port)
            .link_layer_address(&mac.0)
            .state(NeighbourState::NoArp)
            .flags(NeighbourFlags::Controller);
        let request = self.handle.neighbour().replace(entry.build());
        self.wait(request.execute(), || format!("add a forwarding entry for {name}"))
    }

    /// Adds an address without duplicate address detection, because it must be usable at once.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn add_address(&self, index: u32, name: &str, subnet: Subnet) -> Result<(), LinkError> {
        let mut request = self.handle.address().replace_ip(index, subnet.gateway, subnet.prefix);
        if subnet.gateway.is_ipv6() {
            request.message_mut().header.flags |= AddressHeaderFlags::NoDad;
        }
        self.wait(request.execute(), || format!("add the address {subnet} to {name}"))
    }

    /// Removes an address.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn remove_address(&self, address: &Address, name: &str) -> Result<(), LinkError> {
        let request = self.handle.address().del(address.message.clone()).execute();
        self.wait(request, || format!("remove the address {} from {name}", address.subnet))
    }

    /// Removes an interface. It is not an error if it is already gone.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn remove(&self, index: u32, name: &str) -> Result<(), LinkError> {
        match self.wait(self.handle.link().del_ifindex(index).execute(), || format!("remove {name}")) {
            Err(LinkError::Refused { source, .. }) if is_absent(&source) => Ok(()),
            result => result,
        }
    }

    /// The interface of this name, if there is one.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn find(&self, name: &str) -> Result<Option<Link>, LinkError> {
        Ok(self.message(name)?.as_ref().and_then(read_link))
    }

    /// The traffic counters of the TAP with this name, if there is one.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn traffic(&self, name: &str) -> Result<Option<Traffic>, LinkError> {
        let message = self.message(name)?;
        Ok(message.and_then(|message| message.attributes.iter().find_map(read_traffic)))
    }

    /// The interface with this number, if there is one.
    pub(crate) fn find_index(&self, index: u32) -> Result<Option<Link>, LinkError> {
        let found = self.lister.one(index, link_list::read_link);
        found.map_err(|source| LinkError::Refused { operation: "find an interface".into(), source })
    }

    /// Whether the interface with this number exists, and its link is up.
    pub(crate) fn has_carrier(&self, index: u32) -> Result<bool, LinkError> {
        let found = self.lister.one(index, link_list::read_carrier).map(|found| found == Some(true));
        found
            .map_err(|source| LinkError::Refused { operation: "read the state of the uplink".into(), source })
    }

    pub(crate) fn message(&self, name: &str) -> Result<Option<LinkMessage>, LinkError> {
        let mut found = Box::pin(self.handle.link().dump().match_name(name).execute());
        match self.wait(async { found.next().await.transpose() }, || format!("find {name}")) {
            Ok(message) => Ok(message),
            Err(LinkError::Refused { source, .. }) if is_absent(&source) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The interface of this name, which must exist.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn get(&self, name: &str) -> Result<Link, LinkError> {
        self.find(name)?.ok_or_else(|| LinkError::NoAnswer { operation: format!("find {name}") })
    }

    pub(crate) fn wait<T>(
        &self,
        work: impl Future<Output = Result<T, rtnetlink::Error>>,
        operation: impl Fn() -> String,
    ) -> Result<T, LinkError> {
        let limited = async { tokio::time::timeout(ANSWER_TIME_MAX, work).await };
        match self.runtime.block_on(limited) {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(rtnetlink::Error::NetlinkError(answer))) => {
                Err(LinkError::Refused { operation: operation(), source: answer.to_io() })
            }
            Ok(Err(_)) | Err(_) => Err(LinkError::NoAnswer { operation: operation() }),
        }
    }
}

fn is_absent(error: &io::Error) -> bool {
    error.raw_os_error() == Some(ENODEV)
}

/// Whether this is the reply about an address without a route, or with one that refuses it.
fn is_unreachable(error: &io::Error) -> bool {
    let known = [ENETUNREACH, EHOSTUNREACH, EACCES, EINVAL, EAFNOSUPPORT];
    error.raw_os_error().is_some_and(|code| known.contains(&code))
}

fn read_link(message: &LinkMessage) -> Option<Link> {
    let mut link = Link {
        index: message.header.index,
        name: String::new(),
        kind: LinkKind::Other,
        controller: None,
        is_up: message.header.flags.contains(LinkFlags::Up),
        mtu: 0,
        mac: None,
        group: 0,
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Controller(index) => link.controller = Some(*index),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Group(group) => link.group = *group,
            LinkAttribute::Address(bytes) => link.mac = bytes.as_slice().try_into().ok().map(MacAddr),
            LinkAttribute::LinkInfo(infos) => {
                link.kind = infos.iter().find_map(read_kind).unwrap_or(LinkKind::Other);
            }
            _ => {}
        }
    }
    (!link.name.is_empty()).then_some(link)
}

fn read_traffic(attribute: &LinkAttribute) -> Option<Traffic> {
    let LinkAttribute::Stats64(stats) = attribute else { return None };
    // The host receives from the TAP what the VM has sent.
    Some(Traffic {
        received_frames: stats.tx_packets,
        received_bytes: stats.tx_bytes,
        received_dropped: stats.tx_dropped,
        sent_frames: stats.rx_packets,
        sent_bytes: stats.rx_bytes,
        sent_dropped: stats.rx_dropped,
    })
}

fn read_kind(info: &LinkInfo) -> Option<LinkKind> {
    match info {
        LinkInfo::Kind(InfoKind::Bridge) => Some(LinkKind::Bridge),
        LinkInfo::Kind(InfoKind::Tun) => Some(LinkKind::Tun),
        LinkInfo::Kind(_) => Some(LinkKind::Other),
        _ => None,
    }
}

fn read_address(message: RouteNetlinkMessage) -> Option<Address> {
    let RouteNetlinkMessage::NewAddress(message) = message else { return None };
    let mut found: Option<IpAddr> = None;
    for attribute in &message.attributes {
        match attribute {
            // On a point-to-point interface IFA_ADDRESS is the other end.
            AddressAttribute::Local(address) => found = Some(*address),
            AddressAttribute::Address(address) => found = found.or(Some(*address)),
            _ => {}
        }
    }
    let subnet = Subnet { gateway: found?, prefix: message.header.prefix_len };
    Some(Address { index: message.header.index, subnet, message })
}
