//! Outbound rules: where a VM may connect, apart from other VMs. The name server and netd must agree on their
//! meaning, and this is the only crate with types that both link.

mod ports;
mod text;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

pub use self::ports::Ports;
use crate::VmId;

/// Most rules of a VM, and of a project.
pub const RULES_MAX: usize = 256;
/// Most addresses in an [`Admission`].
pub const ADDRESSES_MAX: usize = 512;

/// Addresses that are not part of the internet: RFC 1918, 6598, 3927, 4193, 4291 and 3879.
pub const PRIVATE: [Range; 8] = [
    v4(10, 0, 8),
    v4(172, 16, 12),
    v4(192, 168, 16),
    v4(100, 64, 10),
    v4(169, 254, 16),
    v6(0xfc00, 7),
    v6(0xfe80, 10),
    v6(0xfec0, 10),
];

const fn v4(a: u8, b: u8, prefix: u8) -> Range {
    Range { address: IpAddr::V4(Ipv4Addr::new(a, b, 0, 0)), prefix }
}

const fn v6(a: u16, prefix: u8) -> Range {
    Range { address: IpAddr::V6(Ipv6Addr::new(a, 0, 0, 0, 0, 0, 0, 0)), prefix }
}

/// A destination that is allowed. Its text has at most 128 bytes, without spaces or quotation marks.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rule {
    /// The addresses.
    pub target: Target,
    /// Absent: all ports and protocols. A domain has at most one port.
    pub ports: Option<Ports>,
}

/// The addresses of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Target {
    /// These addresses.
    Range(Range),
    /// The addresses of a name in lower case, or with `*.` in front those of all names below it.
    Domain(String),
}

/// Addresses with the same prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Range {
    /// One of them.
    pub address: IpAddr,
    /// Length of the prefix in bits.
    pub prefix: u8,
}

impl Range {
    /// Whether it has all addresses of `other`.
    pub fn covers(self, other: Self) -> bool {
        self.prefix <= other.prefix && self.first() == Self { address: other.address, ..self }.first()
    }

    /// Whether all its addresses are [`PRIVATE`].
    pub fn is_private(self) -> bool {
        PRIVATE.iter().any(|private| private.covers(self))
    }

    /// Whether a rule with it opens hosts and the LAN to isolated VMs and internal networks. A wider range,
    /// such as `0.0.0.0/0`, stands for the internet.
    pub fn opens_nearby(self) -> bool {
        self.is_private() || self.prefix >= if self.address.is_ipv4() { 16 } else { 32 }
    }

    fn first(self) -> IpAddr {
        let prefix = self.prefix.into();
        match self.address {
            IpAddr::V4(it) => IpAddr::V4((it.to_bits() & !u32::MAX.checked_shr(prefix).unwrap_or(0)).into()),
            IpAddr::V6(it) => IpAddr::V6((it.to_bits() & !u128::MAX.checked_shr(prefix).unwrap_or(0)).into()),
        }
    }
}

impl From<IpAddr> for Range {
    fn from(address: IpAddr) -> Self {
        Self { address, prefix: if address.is_ipv4() { 32 } else { 128 } }
    }
}

impl Rule {
    /// Its domain, if it has one.
    pub fn domain(&self) -> Option<&str> {
        match &self.target {
            Target::Domain(domain) => Some(domain),
            Target::Range(_) => None,
        }
    }

    /// Whether its domain includes a name in lower case, or the whole domain of another rule.
    pub fn matches(&self, name: &str) -> bool {
        let includes = |own: &str| own.strip_prefix('*').map_or(own == name, |end| name.ends_with(end));
        self.domain().is_some_and(includes)
    }

    /// A query carries data to the owner of the name. That is harmless if the VM reaches all addresses.
    fn resolves(&self, name: &str) -> bool {
        self.matches(name) || matches!(self.target, Target::Range(Range { prefix: 0, .. }))
    }

    /// Whether both rules allow some connection.
    pub fn overlaps(&self, other: &Self) -> bool {
        let includes = |wide: &Self, narrow: &Self| match (&wide.target, &narrow.target) {
            (_, Target::Domain(domain)) => wide.resolves(domain),
            (Target::Range(wide), Target::Range(narrow)) => wide.covers(*narrow),
            (Target::Domain(_), Target::Range(_)) => false,
        };
        (includes(self, other) || includes(other, self))
            && self.ports.zip(other.ports).is_none_or(|(own, others)| own.overlap(others))
    }
}

/// All rules that apply to a VM. A packet must pass both lists. An absent list allows everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Outbound {
    /// The rules of its project.
    pub project: Option<Vec<Rule>>,
    /// Its own rules.
    pub own: Option<Vec<Rule>>,
    /// It opens no connections to other VMs and to services, except at published ports. Hosts, the LAN and
    /// private ranges need a rule that [names them](Range::opens_nearby).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
}

impl Outbound {
    /// Whether everything is allowed.
    pub fn is_open(&self) -> bool {
        self.lists().next().is_none() && !self.isolated
    }

    /// Whether the VM may ask other servers about a name in lower case.
    pub fn resolves(&self, name: &str) -> bool {
        self.lists().all(|rules| rules.iter().any(|rule| rule.resolves(name)))
    }

    /// The narrowest domain that includes an allowed name. It matches the same rules as the name.
    pub fn domain_of(&self, name: &str) -> Option<&str> {
        let domains = self.lists().flatten().filter(|rule| rule.matches(name)).filter_map(Rule::domain);
        domains.max_by_key(|domain| (*domain == name, domain.len())).filter(|_| self.resolves(name))
    }

    fn lists(&self) -> impl Iterator<Item = &Vec<Rule>> {
        self.project.iter().chain(&self.own)
    }
}

/// The addresses that a VM is about to get for an allowed name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Admission {
    /// The VM.
    pub vm: VmId,
    /// See [`Outbound::domain_of`]. The name itself is text of the guest, which no privileged process reads.
    pub domain: String,
    /// The addresses.
    pub addresses: Vec<IpAddr>,
    /// For how long it may open connections to them.
    pub seconds: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(text: &str) -> Option<Vec<Rule>> {
        Some(text.split(' ').map(|rule| rule.parse().unwrap()).collect())
    }

    #[test]
    fn a_name_must_pass_both_lists() {
        let both =
            Outbound { project: rules("*.a.test b.test"), own: rules("x.a.test *.test"), isolated: false };
        for (name, domain) in [
            ("x.a.test", Some("x.a.test")),
            ("y.x.a.test", Some("*.a.test")),
            ("a.test", None),
            ("xa.test", None),
            ("x.b.test", None),
        ] {
            assert_eq!((both.domain_of(name), both.resolves(name)), (domain, domain.is_some()), "{name}");
        }
    }

    #[test]
    fn rules_overlap_if_addresses_and_ports_do() {
        for (pair, expected) in [
            ("10.0.0.0/8 10.1.2.3:80", true),
            ("10.0.0.0/8:80 10.1.2.3:80/udp", false),
            ("0.0.0.0/0 2001:db8::1", false),
            ("0.0.0.0/0:400-500 a.test:443", true),
            ("10.0.0.0/8 a.test", false),
            ("*.test *.a.test", true),
            ("a.test *.a.test", false),
        ] {
            let two = rules(pair).unwrap();
            assert_eq!([two[0].overlaps(&two[1]), two[1].overlaps(&two[0])], [expected; 2], "{pair}");
        }
    }
}
