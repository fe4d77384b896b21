//! What the mesh must know about the host's own interfaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use blixard_netd_api::Subnet;
use blixard_netd_api::routing::MeshSpec;
use blixard_netd_api::spec::INTERFACE_PREFIX;

use crate::interface::{Address, LinkError};
use crate::link::Links;
use crate::naming::is_link_local;
use crate::{check, sysctl};

/// The MTU of guests. A larger one of the uplink says nothing about the path to other hosts.
pub const ETHERNET: u32 = 1500;

/// The host's own network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uplink {
    /// Whether the endpoint is an address of the host, and not of a NAT gateway.
    pub has_endpoint: bool,
    /// Largest packet in bytes on the way to other hosts.
    pub mtu: u32,
    pub has_ipv6: bool,
    /// The subnets of other programs' interfaces: first address, prefix and name of the interface.
    subnets: BTreeSet<(IpAddr, u8, String)>,
}

impl Uplink {
    /// Looks only at interfaces with addresses, because a host may have 10,000 nics.
    pub fn read(links: &Links, addresses: &[Address], spec: &MeshSpec) -> Result<Self, LinkError> {
        let holder = addresses.iter().find(|a| a.subnet.gateway == spec.endpoint).map(|a| a.index);
        let index = match holder {
            Some(index) => Some(index),
            None => links.route(spec.endpoint)?.and_then(|route| route.index),
        };
        let global = || addresses.iter().filter(|address| !is_link_local(address));
        let mut found = BTreeMap::new();
        for index in global().map(|address| address.index).chain(index).collect::<BTreeSet<_>>() {
            found.extend(links.find_index(index)?.map(|link| (index, link)));
        }
        found.retain(|_, link| !link.name.starts_with(INTERFACE_PREFIX));
        let named =
            |a: &Address| Some((first_address(a.subnet), a.subnet.prefix, found.get(&a.index)?.name.clone()));
        Ok(Self {
            has_endpoint: holder.is_some(),
            mtu: index.and_then(|index| found.get(&index)).map_or(ETHERNET, |link| link.mtu.min(ETHERNET)),
            has_ipv6: sysctl::has_ipv6(),
            subnets: global().filter_map(named).collect(),
        })
    }

    /// Refuses addresses whose routes would cut the host off from one of its own networks.
    pub fn refuse_overlap(&self, wanted: Subnet) -> Result<(), String> {
        for (gateway, prefix, name) in &self.subnets {
            let own = Subnet { gateway: *gateway, prefix: *prefix };
            if check::overlap(wanted, own) {
                return Err(format!(
                    "{wanted} overlaps {own} of the interface {name}; give that interface other addresses"
                ));
            }
        }
        Ok(())
    }
}

/// The first address of a subnet.
pub fn first_address(subnet: Subnet) -> IpAddr {
    let prefix = subnet.prefix.into();
    match subnet.gateway {
        IpAddr::V4(a) => (a & !Ipv4Addr::from_bits(u32::MAX.checked_shr(prefix).unwrap_or(0))).into(),
        IpAddr::V6(a) => (a & !Ipv6Addr::from_bits(u128::MAX.checked_shr(prefix).unwrap_or(0))).into(),
    }
}
