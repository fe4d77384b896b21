//! Ranges of addresses, as administrators write them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use blixard_netd_api::Subnet;
use serde::{Deserialize, Serialize};

/// Blocks in which no computer of a LAN has an address (RFC 6890).
const SPECIAL: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8"];

/// Consecutive addresses of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

impl AddressRange {
    /// All addresses of a subnet.
    pub fn of(subnet: Subnet) -> Self {
        let (bits, like) = (number(subnet.gateway), subnet.gateway);
        let all = if like.is_ipv4() { u32::MAX.into() } else { u128::MAX };
        let ones = all.checked_shr(subnet.prefix.into()).unwrap_or(0);
        Self { first: address(like, bits & !ones), last: address(like, bits | ones) }
    }

    /// The smallest subnet that has all its addresses.
    pub fn hull(self) -> Subnet {
        let common = u8::try_from((number(self.first) ^ number(self.last)).leading_zeros()).unwrap_or(0);
        Subnet { gateway: self.first, prefix: common.saturating_sub(if self.is_ipv6() { 0 } else { 96 }) }
    }

    /// Its first and its last address.
    pub fn ends(self) -> [IpAddr; 2] {
        [self.first, self.last]
    }

    /// Whether it has this address.
    pub fn contains(self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Whether it has an address of the other range.
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Its parts below and above another range.
    pub(crate) fn without(self, gone: Self) -> [Option<Self>; 2] {
        if !self.overlaps(gone) {
            return [Some(self), None];
        }
        let last = address(gone.first, number(gone.first).saturating_sub(1));
        let first = address(gone.last, number(gone.last).saturating_add(1));
        [
            (self.first < gone.first).then_some(Self { last, ..self }),
            (gone.last < self.last).then_some(Self { first, ..self }),
        ]
    }

    /// The number of its addresses.
    pub fn size(self) -> u128 {
        number(self.last).saturating_sub(number(self.first)).saturating_add(1)
    }

    pub(super) fn is_ipv6(self) -> bool {
        self.first.is_ipv6()
    }

    pub(super) fn addresses(self) -> impl Iterator<Item = IpAddr> {
        (number(self.first)..=number(self.last)).map(move |bits| address(self.first, bits))
    }

    fn read(text: &str) -> Option<Self> {
        if let Some((gateway, prefix)) = text.split_once('/') {
            let subnet = Subnet { gateway: gateway.parse().ok()?, prefix: prefix.parse().ok()? };
            let longest = if subnet.gateway.is_ipv4() { 32 } else { 128 };
            // Whoever writes 192.0.2.50/24 means one address, not the whole LAN.
            return Some(Self::of(subnet))
                .filter(|range| subnet.prefix <= longest && range.first == subnet.gateway);
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last): (IpAddr, IpAddr) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        (first <= last && first.is_ipv4() == last.is_ipv4()).then_some(Self { first, last })
    }
}

impl FromStr for AddressRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let range = Self::read(text).ok_or(
            "one address, a range such as 192.0.2.10-192.0.2.19, or a block that begins with its first \
             address, such as 192.0.2.64/28, is needed",
        )?;
        if SPECIAL.into_iter().filter_map(Self::read).any(|special| special.overlaps(range)) {
            return Err("loopback, link-local, multicast and reserved addresses are not allowed");
        }
        Ok(range)
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn address(like: IpAddr, number: u128) -> IpAddr {
    match like {
        IpAddr::V4(_) => Ipv4Addr::from_bits(u32::try_from(number).unwrap_or(u32::MAX)).into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(number).into(),
    }
}
