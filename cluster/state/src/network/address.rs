//! Chooses the next host number of a network. Both the IPv4 and the IPv6 address are derived from it, so one
//! table keeps both unique. The numbers of a further IPv4 subnet follow those of the subnet before it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use blixard_api::network::Cidr;

use crate::{NetworkRecord, NicRecord};

/// A host number has three bytes of a hardware address.
const NUMBERS_MAX: u32 = 1 << 24;

/// The numbers of one IPv4 subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Block {
    /// The number of its first address.
    start: u32,
    /// The host part of its broadcast address.
    ones: u32,
    gateway: u32,
}

/// The host numbers that VMs may get: all but each subnet's own, broadcast and the gateways.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRange {
    blocks: Vec<Block>,
    /// The number after the last block.
    end: u32,
    gateway_v6: u128,
}

impl HostRange {
    /// The range of this network; `None` when its subnets have no room, too much, or the wrong family.
    pub fn of(network: &NetworkRecord) -> Option<Self> {
        let IpAddr::V6(v6) = network.v6.gateway else { return None };
        let (mut blocks, mut end) = (Vec::new(), 0);
        for subnet in network.subnets_v4() {
            let IpAddr::V4(gateway) = subnet.gateway else { return None };
            let size = 1u32 << 32u32.checked_sub(subnet.prefix.into()).filter(|b| (2..=24).contains(b))?;
            blocks.push(Block { start: end, ones: size - 1, gateway: gateway.to_bits() });
            end = Some(end + size).filter(|end| *end <= NUMBERS_MAX)?;
        }
        let ones6 = !u128::MAX.checked_shl(128u32.checked_sub(network.v6.prefix.into())?).unwrap_or(0);
        Some(Self { blocks, end, gateway_v6: v6.to_bits() & ones6 })
    }

    fn block(&self, host: u32) -> Option<&Block> {
        self.blocks.iter().rfind(|block| block.start <= host)
    }

    /// Whether a VM may get this number.
    pub fn holds(&self, host: u32) -> bool {
        u128::from(host) != self.gateway_v6 && self.holds_v4(host)
    }

    fn holds_v4(&self, host: u32) -> bool {
        self.block(host).is_some_and(|&Block { start, ones, gateway }| {
            (1..ones).contains(&(host - start)) && host - start != gateway & ones
        })
    }

    /// How many numbers VMs may get.
    pub fn count(&self) -> u32 {
        let of_v6 = u32::try_from(self.gateway_v6).is_ok_and(|host| self.holds_v4(host));
        self.blocks.iter().map(|block| block.ones - 2).sum::<u32>() - u32::from(of_v6)
    }

    /// The first number for a VM.
    pub fn first(&self) -> u32 {
        (1..self.end).find(|host| self.holds(*host)).unwrap_or(1)
    }

    /// The last number for a VM.
    pub fn last(&self) -> u32 {
        (1..self.end).rev().find(|host| self.holds(*host)).unwrap_or(self.end - 2)
    }

    /// The number of an address, if a VM may get it.
    pub fn number(&self, address: Ipv4Addr) -> Option<u32> {
        let bits = address.to_bits();
        let block = self.blocks.iter().find(|block| (block.gateway ^ bits) <= block.ones)?;
        Some(block.start + (bits & block.ones)).filter(|host| self.holds(*host))
    }

    /// Whether each IPv4 gateway is an address that a host can have.
    pub fn has_gateways(&self) -> bool {
        self.blocks.iter().all(|block| (1..block.ones).contains(&(block.gateway & block.ones)))
    }

    /// The first free number at or after `next`, wrapping around once. `within` limits the first subnet.
    pub fn free(&self, next: u32, within: Option<Cidr>, taken: impl Fn(u32) -> bool) -> Option<u32> {
        let ones = self.blocks.first()?.ones;
        let (first, last) =
            within.map(Cidr::bounds).map_or((0, ones), |(first, last)| (first & ones, last & ones));
        let spans = [first..last + 1, ones + 1..self.end];
        let later = spans.iter().flat_map(|span| span.start.max(next)..span.end);
        let earlier = spans.iter().flat_map(|span| span.start..span.end.min(next));
        later.chain(earlier).find(|host| self.holds(*host) && !taken(*host))
    }
}

/// The nic with this host number in `network`.
pub fn nic(network: &NetworkRecord, host: u32) -> Option<NicRecord> {
    let IpAddr::V6(v6) = network.v6.gateway else { return None };
    let Block { start, ones, gateway } = *HostRange::of(network)?.block(host)?;
    let mask6 = u128::MAX.checked_shl(128u32.checked_sub(network.v6.prefix.into())?).unwrap_or(0);
    Some(NicRecord {
        network: network.name.clone(),
        host,
        v4: Ipv4Addr::from_bits((gateway & !ones) | (host - start)),
        v6: Ipv6Addr::from_bits((v6.to_bits() & mask6) | u128::from(host)),
    })
}

#[cfg(test)]
mod tests {
    use blixard_netd_api::Subnet;
    use proptest::prelude::*;

    use super::*;

    fn network(prefix: u8, gateway: &str) -> NetworkRecord {
        NetworkRecord {
            name: "default".into(),
            v4: Subnet { gateway: gateway.parse().unwrap(), prefix },
            v6: Subnet { gateway: "fd62:1::1".parse().unwrap(), prefix: 64 },
            nat: true,
            mtu: 1500,
            next_host: 0,
            short_name: String::new(),
            ipv4_names_only: false,
            ip_range: None,
            labels: Default::default(),
            annotations: Default::default(),
            more_v4: Vec::new(),
            grows: false,
            allowed: Default::default(),
            allowed_ports: Default::default(),
        }
    }

    #[test]
    fn the_ipv4_and_ipv6_addresses_of_a_nic_contain_its_number() {
        let nic = nic(&network(16, "10.88.0.1"), 0x1234).unwrap();
        assert_eq!(nic.v4.to_string(), "10.88.18.52");
        assert_eq!(nic.v6.to_string(), "fd62:1::1234");
        assert_eq!(nic.mac().0, [2, 0x62, 0, 0, 0x12, 0x34]);
    }

    #[test]
    fn a_small_network_assigns_each_address_once_and_then_is_full() {
        let network = network(29, "10.88.0.3");
        let range = HostRange::of(&network).unwrap();
        let mut given = vec![];
        while let Some(host) = range.free(given.last().map_or(0, |h| h + 1), None, |h| given.contains(&h)) {
            given.push(host);
        }
        assert_eq!(given, [2, 4, 5, 6], "neither 0, the gateways 1 and 3 nor broadcast 7");
    }

    proptest! {
        #[test]
        fn new_addresses_are_free_and_valid(next: u32, taken in proptest::collection::vec(0u32..64, 0..64)) {
            let network = network(26, "10.88.0.1");
            let range = HostRange::of(&network).unwrap();
            match range.free(next, None, |h| taken.contains(&h)) {
                Some(host) => prop_assert!(!taken.contains(&host) && (2..=62).contains(&host)),
                None => prop_assert!((2..=62).all(|h| taken.contains(&h))),
            }
        }
    }
}
