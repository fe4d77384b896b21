//! Networks of projects.
//!
//! Each project has a network `default`, which is created with its first VM. VMs of different networks cannot
//! reach each other unless the network that is called allows it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::outbound::Ports;
use crate::{DEFAULT_PROJECT, ProjectName, ProjectStr};

/// Possible lengths of the IPv4 prefix of a network.
pub const PREFIXES: RangeInclusive<u8> = 8..=30;

/// Body of a request that creates a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateNetwork {
    /// Name, unique in the project.
    pub name: String,
    /// The IPv4 subnet, such as `10.64.0.0/20`, or only its size, such as `/16`. Absent: a free one with 4093
    /// addresses for VMs. Subnets of networks do not overlap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// Whether the names of its VMs also resolve to their IPv6 addresses. Absent: they do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_names: Option<bool>,
    /// Its VMs do not reach the outside through it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// The part of the subnet for VMs without a fixed address, such as `10.64.8.0/21`. Absent: all of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_range: Option<String>,
    /// Labels for selection: at most 1,024, with up to 64 KiB together.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Any text for other tools: at most 1,024 entries, with up to 64 KiB together.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// Body of a request that changes a network. What is absent stays as it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdateNetwork {
    /// Whether the names of its VMs also resolve to their IPv6 addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_names: Option<bool>,
    /// Whether its VMs are cut off from the outside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub internal: Option<bool>,
}

/// Body of a request that gives a network a further IPv4 subnet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NewSubnet {
    /// The subnet, such as `10.64.0.0/20`, or only its size, such as `/16`. Absent: a free one that doubles
    /// the network, up to a /16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
}

/// A network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NetworkView {
    /// Name, unique in the project.
    pub name: String,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// The IPv4 and the IPv6 subnet, such as `10.64.0.0/20`. Further IPv4 subnets follow.
    pub subnets: Vec<String>,
    /// It takes a further subnet by itself when it is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grows: bool,
    /// The addresses of the host in these subnets, in the same order.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub gateways: Vec<IpAddr>,
    /// Largest packet in bytes.
    pub mtu: u16,
    /// Number of its VMs, running or not.
    pub vms: u64,
    /// Networks whose VMs may reach those of this one: `NAME` in the same project, else `PROJECT/NAME`.
    #[serde(default)]
    pub allowed: Vec<String>,
    /// Further networks, whose VMs may reach only these ports.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<String>>))]
    pub allowed_ports: BTreeMap<String, Vec<Ports>>,
    /// Whether the names of its VMs also resolve to their IPv6 addresses. Absent: they do.
    #[serde(default = "yes")]
    pub ipv6_names: bool,
    /// Its VMs do not reach the outside through it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// The part of the subnet for VMs without a fixed address, such as `10.64.8.0/21`. Absent: all of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_range: Option<String>,
    /// Labels for selection: at most 1,024, with up to 64 KiB together.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Any text for other tools: at most 1,024 entries, with up to 64 KiB together.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

fn yes() -> bool {
    true
}

/// Body of a request that lets the VMs of another network reach those of this one, or no longer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NetworkAccess {
    /// The other network: `NAME` in the same project, else `PROJECT/NAME`.
    pub from: String,
    /// The ports to add or to remove, such as `5432`, `53/udp` or `8000-8100`. Empty: all traffic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub ports: Vec<Ports>,
}

/// Splits `PROJECT/NAME`. A name alone belongs to `project`.
pub fn split_name<'a>(project: &'a ProjectStr, name: &'a str) -> (&'a ProjectStr, &'a str) {
    name.split_once('/').map_or((project, name), |(project, name)| (ProjectStr::new(project), name))
}

/// The full name of a network, unique in the cluster: `NAME` in the project `default`, else `PROJECT/NAME`.
/// Names have no slash. For a `name` with one, the result belongs to no network, so that users of the project
/// `default` cannot name networks of other projects.
pub fn full_name(project: &ProjectStr, name: &str) -> String {
    let is_short = project == DEFAULT_PROJECT && !name.contains('/');
    if is_short { name.to_owned() } else { format!("{project}/{name}") }
}

/// An IPv4 address with the length of its prefix, such as `10.64.0.0/20`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cidr {
    /// Any address of the block.
    pub address: Ipv4Addr,
    /// Length of the prefix in bits.
    pub prefix: u8,
}

impl Cidr {
    /// The first and the last address, as numbers.
    pub fn bounds(self) -> (u32, u32) {
        let hosts = u32::MAX.checked_shr(self.prefix.into()).unwrap_or(0);
        (self.address.to_bits() & !hosts, self.address.to_bits() | hosts)
    }

    /// The same block, written with `address`. `None` if no host in it can have that address.
    pub fn with_host(self, address: Ipv4Addr) -> Option<Self> {
        let (first, last) = self.bounds();
        (first < address.to_bits() && address.to_bits() < last).then_some(Self { address, ..self })
    }

    /// Whether it has all addresses of `other`.
    pub fn covers(self, other: Self) -> bool {
        self.bounds().0 <= other.bounds().0 && other.bounds().1 <= self.bounds().1
    }
}

impl std::str::FromStr for Cidr {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let (address, prefix) = text.split_once('/')?;
            Some(Self { address: address.parse().ok()?, prefix: prefix.parse().ok()? })
        };
        read().filter(|cidr| cidr.prefix <= 32).ok_or("IPv4 addresses such as 10.64.0.0/20 are needed")
    }
}

impl std::fmt::Display for Cidr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}
