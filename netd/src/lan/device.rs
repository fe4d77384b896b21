//! The macvlan device of a pool address, by rtnetlink.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use blixard_vmm_api::config::MacAddr;
use futures::TryStreamExt;
use rtnetlink::LinkMacVlan;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, CacheInfo};
use rtnetlink::packet_route::link::{LinkFlags, LinkMessage, MacVlanMode};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};

use crate::link::{Link, LinkError, Links};
use crate::network::fnv;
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
            IpAddr::V4(_) => AddressFlags::Noprefixroute,
            IpAddr::V6(_) => AddressFlags::Noprefixroute | AddressFlags::Nodad,
        };
        let mut lifetime = CacheInfo::default();
        lifetime.ifa_valid = seconds;
        let mut request = self.handle.address().add(device.index, address, bits(address)).replace();
        let attributes = &mut request.message_mut().attributes;
        attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
        attributes.extend([AddressAttribute::CacheInfo(lifetime), AddressAttribute::Flags(flags)]);
        self.wait(request.execute(), || format!("add the address {address} to {}", device.name))
    }

    /// The kernel announces the addresses of a device whose hardware address is set, even to the same one.
    pub(super) fn announce(&self, device: &Link) -> Result<(), LinkError> {
        device.mac.map_or(Ok(()), |mac| self.set_mac(device.index, &device.name, mac))
    }

    pub(super) fn has_carrier(&self, index: u32) -> Result<bool, LinkError> {
        let found = self.handle.link().get().match_index(index).execute();
        let found: Vec<LinkMessage> =
            self.wait(found.try_collect(), || "read the state of the uplink".into())?;
        Ok(found.iter().any(|link| link.header.flags.contains(LinkFlags::LowerUp)))
    }

    /// Has the kernel ask the LAN who has an address. An answer appears in [`Self::answers`].
    pub(super) fn ask_for(&self, uplink: u32, address: IpAddr) -> Result<(), LinkError> {
        self.remove_neighbour(uplink, "the uplink", address)?;
        let entry = self.handle.neighbours().add(uplink, address).state(NeighbourState::None);
        self.wait(entry.flags(NeighbourFlags::Use).replace().execute(), || {
            format!("look for {address} in the LAN")
        })
    }

    /// The neighbours that have answered, by interface and address.
    pub(super) fn answers(&self) -> Result<BTreeMap<(u32, IpAddr), MacAddr>, LinkError> {
        let found = self.handle.neighbours().get().execute();
        let found: Vec<NeighbourMessage> = self.wait(found.try_collect(), || "list the neighbours".into())?;
        Ok(found.iter().filter_map(read_neighbour).collect())
    }
}

fn read_neighbour(message: &NeighbourMessage) -> Option<((u32, IpAddr), MacAddr)> {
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
