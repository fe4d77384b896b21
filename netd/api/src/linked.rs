//! The addresses and ports of `blixard-link`, through which hosts behind NAT are reached.
//!
//! Each node has a loopback address that is the same on all hosts. What a host sends to that address goes
//! through its link to that node's host.

use std::net::{IpAddr, Ipv4Addr};

use crate::Subnet;

/// The TCP and UDP port of a relay.
pub const RELAY_PORT: u16 = 18055;
/// The UDP port at which links reach each other without a relay.
pub const DIRECT_PORT: u16 = 18056;
/// The TCP and UDP port at the loopback address of a node.
pub const LOCAL_PORT: u16 = 18057;
/// All ports of a link.
pub const PORTS: std::ops::RangeInclusive<u16> = RELAY_PORT..=LOCAL_PORT;

const FIRST: Ipv4Addr = Ipv4Addr::new(127, 192, 0, 0);
/// The loopback addresses of nodes.
pub const RANGE: Subnet = Subnet { gateway: IpAddr::V4(FIRST), prefix: 10 };

/// The loopback address of a node. Addresses repeat after four million joins.
pub fn address_of(node: u64) -> Ipv4Addr {
    // The last address is the broadcast address of the loopback interface.
    let host = node % u64::from(u32::MAX >> RANGE.prefix);
    Ipv4Addr::from_bits(FIRST.to_bits() | u32::try_from(host).unwrap_or(0))
}

/// Whether this is the loopback address of a node.
pub fn is_linked(address: IpAddr) -> bool {
    RANGE.contains(address.to_canonical())
}
