//! The macvlan device of a pool address, by rtnetlink.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use blixard_vmm_api::config::MacAddr;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::AddressFlags;
use rtnetlink::packet_route::link::MacVlanMode;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::{AddressMessageBuilder, LinkMacVlan, NeighbourMessageBuilder};

use crate::interface::{Link, LinkError};
use crate::link::Links;
use crate::naming::fnv;
use crate::routes::bits;

/// Names do not begin with `bx`, because packet filters must treat these devices as the outside.
const PREFIX: &str = "pbx";

/// The name of the device of an address.
pub fn name(address: IpAddr) -> String {
    format!("{PREFIX}{:012x}", fnv(&address.to_string()) & 0xffff_ffff_ffff)
}

/// Whether this is the name of such a device.
pub fn is_name(name: &str) -> bool {
    name.strip_prefix(PREFIX)
        .is_some_and(|rest| rest.len() == 12 && rest.bytes().all(|b| b.is_ascii_hexdigit()))
}

impl Links {
    /// Creates a device that is not up yet. udev would replace a hardware address that the kernel has chosen.
    pub(super) fn add_macvlan(&self, name: &str, uplink: u32) -> Result<Link, LinkError> {
        let [a, b, c, d, e, ..] = RandomState::new().hash_one(name).to_le_bytes();
        let message =
            LinkMacVlan::new(name, uplink, MacVlanMode::Bridge).address(vec![2, a, b, c, d, e]).build();
        self.wait(self.handle.link().add(message).execute(), || format!("create the macvlan device {name}"))?;
        self.get(name)
    }

    /// Adds an address, or sets its lifetime. It is never preferred, so the host does not send from it.
    pub(super) fn lease_address(
        &self,
        device: &Link,
        address: IpAddr,
        seconds: u32,
    ) -> Result<(), LinkError> {
        let flags = match address {
            IpAddr::V4(_) => AddressFlags::NoPrefixRoute,
            IpAddr::V6(_) => AddressFlags::NoPrefixRoute | AddressFlags::NoDad,
        };
        let message =
            AddressMessageBuilder::<IpAddr>::new().ifindex(device.index).address(address, bits(address));
        let request = self.handle.address().replace(message.lifetimes(0, seconds).flags(flags).build());
        self.wait(request.execute(), || format!("add the address {address} to {}", device.name))
    }

    /// The kernel announces the addresses of a device whose hardware address is set, even to the same one.
    pub(super) fn announce(&self, device: &Link) -> Result<(), LinkError> {
        device.mac.map_or(Ok(()), |mac| self.set_mac(device.index, &device.name, mac))
    }

    /// Has the kernel ask the LAN who has an address. An answer appears in [`Self::answers`].
    pub(super) fn ask_for(&self, uplink: u32, address: IpAddr) -> Result<(), LinkError> {
        self.remove_neighbour(uplink, "the uplink", address)?;
        let entry = NeighbourMessageBuilder::new().ifindex(uplink).destination(address);
        let entry = entry.state(NeighbourState::None).flags(NeighbourFlags::Use).build();
        self.wait(self.handle.neighbour().replace(entry).execute(), || {
            format!("look for {address} in the LAN")
        })
    }

    /// The neighbours that have answered, by interface and address.
    pub(super) fn answers(&self) -> Result<BTreeMap<(u32, IpAddr), MacAddr>, LinkError> {
        let found =
            crate::dump::list(&RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default()), "neighbours")?;
        Ok(found.iter().filter_map(read_neighbour).collect())
    }
}

fn read_neighbour(message: &RouteNetlinkMessage) -> Option<((u32, IpAddr), MacAddr)> {
    let RouteNetlinkMessage::NewNeighbour(message) = message else { return None };
    let (mut address, mut mac) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => address = Some(IpAddr::V4(*v4)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => address = Some(IpAddr::V6(*v6)),
            NeighbourAttribute::LinkLayerAddress(bytes) => {
                mac = bytes.as_slice().try_into().ok().map(MacAddr)
            }
            _ => {}
        }
    }
    Some(((message.header.ifindex, address?), mac?))
}
