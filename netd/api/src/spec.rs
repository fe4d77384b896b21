//! Specifications of networks and nics.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use blixard_vmm_api::VmId;
use blixard_vmm_api::config::MacAddr;
pub use blixard_vmm_api::names::{NAMES_ADDRESS, NAMES_PORT};
use blixard_vmm_api::outbound::Outbound;
use serde::{Deserialize, Serialize};

/// Longest interface name in bytes (`IFNAMSIZ` - 1).
pub const INTERFACE_NAME_MAX: usize = 15;
/// Prefix of every interface that is ours.
pub const INTERFACE_PREFIX: &str = "bx";
/// Most IPv4 subnets of a network.
pub const SUBNETS_V4_MAX: usize = 16;

/// Identity of a nic, also the name of its interface: `bxv` + the low 50 random bits of the VM's id + `-` +
/// index.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NicId(String);

/// A text that is not the name of a nic or network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the name of {what} must have the form {form}")]
pub struct BadName {
    /// What the name is for.
    pub what: &'static str,
    /// The form that it must have.
    pub form: &'static str,
}

impl NicId {
    /// The nic with this index (0 to 9) of a VM.
    pub fn new(vm: VmId, index: u8) -> Self {
        let text: Vec<char> = vm.to_string().to_ascii_lowercase().chars().collect();
        let low: String = text.iter().skip(16).collect();
        Self(format!("{INTERFACE_PREFIX}v{low}-{}", index % 10))
    }

    /// The nic of the same VM with this index.
    #[must_use]
    pub fn sibling(&self, index: u8) -> Self {
        let vm = self.0.split('-').next().unwrap_or_default();
        Self(format!("{vm}-{}", index % 10))
    }

    /// The name of the interface.
    pub fn interface(&self) -> &str {
        &self.0
    }
}

impl FromStr for NicId {
    type Err = BadName;

    fn from_str(text: &str) -> Result<Self, BadName> {
        let known = text.strip_prefix("bxv").and_then(|rest| rest.split_once('-'));
        let fits = known.is_some_and(|(vm, index)| {
            vm.len() == 10
                && vm.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_lowercase())
                && index.len() == 1
                && index.bytes().all(|b| b.is_ascii_digit())
        });
        if fits { Ok(Self(text.into())) } else { Err(BadName { what: "a nic", form: "bxv0123456789-0" }) }
    }
}

impl TryFrom<String> for NicId {
    type Error = BadName;

    fn try_from(text: String) -> Result<Self, BadName> {
        text.parse()
    }
}

impl From<NicId> for String {
    fn from(id: NicId) -> Self {
        id.0
    }
}

impl fmt::Display for NicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A gateway address and the length of its prefix, for example `10.88.0.1/16`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subnet {
    /// Address of the gateway: the host.
    pub gateway: IpAddr,
    /// Prefix length in bits, at most 32 or 128.
    pub prefix: u8,
}

impl Subnet {
    /// True when `address` is of the same family and inside the prefix.
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self.gateway, address) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                let shift = 32u32.saturating_sub(self.prefix.into());
                a.to_bits().checked_shr(shift) == b.to_bits().checked_shr(shift)
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                let shift = 128u32.saturating_sub(self.prefix.into());
                a.to_bits().checked_shr(shift) == b.to_bits().checked_shr(shift)
            }
            _ => false,
        }
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.gateway, self.prefix)
    }
}

/// A network on this node. Its bridge has the addresses of the gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkSpec {
    /// Name: 1 to 12 lower-case letters, digits and hyphens, starting with a letter. The bridge is `bx-` +
    /// name. Longer names of users' networks must be shortened in the plan.
    pub name: String,
    /// At least one subnet; at most [`SUBNETS_V4_MAX`] of IPv4, and one of IPv6.
    pub subnets: Vec<Subnet>,
    /// Let the nics reach what the host reaches, with the host's address (masquerade).
    pub nat: bool,
    /// Largest packet in bytes, 1280 (RFC 8200 section 5) to 9216.
    pub mtu: u16,
    /// Other networks from which nics of this one may be reached.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed: Vec<String>,
    /// Other networks from which only some ports may be reached.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_ports: Vec<Access>,
}

impl NetworkSpec {
    /// The name of the bridge.
    pub fn interface(&self) -> String {
        bridge_name(&self.name)
    }

    /// Checks names and ranges.
    ///
    /// # Errors
    /// What is wrong, as a sentence that names the field.
    pub fn validate(&self) -> Result<(), String> {
        validate_network_name(&self.name)?;
        if !(1280..=9216).contains(&self.mtu) {
            return Err("mtu: must be 1280 to 9216 bytes".into());
        }
        let v4 = self.subnets.iter().filter(|s| s.gateway.is_ipv4()).count();
        let v6 = self.subnets.len() - v4;
        if self.subnets.is_empty() || v4 > SUBNETS_V4_MAX || v6 > 1 {
            return Err(format!(
                "subnets: at least one is needed, at most {SUBNETS_V4_MAX} of IPv4 and one of IPv6"
            ));
        }
        if let Some(problem) = self.allowed.iter().find_map(|name| validate_network_name(name).err()) {
            return Err(format!("allowed: {problem}"));
        }
        for Access { from, ports } in &self.allowed_ports {
            validate_network_name(from).map_err(|problem| format!("allowed_ports: {problem}"))?;
            if ports.is_empty() || ports.iter().any(|range| range.first > range.last) {
                return Err(format!("allowed_ports: {from}: expected ranges with the lower port first"));
            }
        }
        for subnet in &self.subnets {
            let bits = if subnet.gateway.is_ipv4() { 8..=30 } else { 48..=126 };
            if !bits.contains(&subnet.prefix) {
                return Err(format!(
                    "subnets: {subnet}: the prefix must have {} to {} bits",
                    bits.start(),
                    bits.end()
                ));
            }
            if subnet.gateway.is_multicast()
                || subnet.gateway.is_loopback()
                || subnet.gateway.is_unspecified()
            {
                return Err(format!("subnets: {subnet}: not the address of a host"));
            }
        }
        Ok(())
    }
}

/// The name of the bridge of a network.
pub fn bridge_name(network: &str) -> String {
    format!("{INTERFACE_PREFIX}-{network}")
}

/// Checks the name of a network as in [`NetworkSpec::name`].
///
/// # Errors
/// What is wrong, as a sentence that names the field.
pub fn validate_network_name(name: &str) -> Result<(), String> {
    let plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let named = name.starts_with(|c: char| c.is_ascii_lowercase()) && name.bytes().all(plain);
    if !named || name.len() > 12 {
        return Err("name: 1 to 12 lower-case letters, digits and hyphens, starting with a letter".into());
    }
    Ok(())
}

/// A nic on this node: a TAP to which the host routes its addresses. It may only send from these.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NicSpec {
    /// Identity and interface name.
    pub id: NicId,
    /// Name of the network.
    pub network: String,
    /// Hardware address, unicast.
    pub mac: MacAddr,
    /// Addresses that the guest may use, inside the network's subnets, at most 8.
    pub addresses: Vec<IpAddr>,
    /// Ports of the host that lead to this nic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortSpec>,
    /// Where it may connect, apart from other guests.
    #[serde(default, skip_serializing_if = "Outbound::is_open")]
    pub outbound: Outbound,
    /// The VM is about to move to this host. The TAP exists and can be opened, but gets no traffic and
    /// publishes no port yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
}

/// A range of ports of the host that lead to ports of a nic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortSpec {
    /// Protocol.
    pub protocol: Protocol,
    /// Address of the host. Absent: all of its addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// First port of the host.
    pub host: u16,
    /// First port of the nic.
    pub nic: u16,
    /// Number of ports, at least 1.
    pub count: u16,
}

/// Protocol of a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// The permission of one network to reach another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Access {
    /// The network that may connect.
    pub from: String,
    /// The ports to which it may connect. Empty: all ports and protocols.
    pub ports: Vec<PortRange>,
}

/// Consecutive ports of one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortRange {
    /// Protocol.
    pub protocol: Protocol,
    /// First port.
    pub first: u16,
    /// Last port.
    pub last: u16,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_nic_fits_an_interface_and_is_recognised() {
        let id = NicId::new(VmId::from_parts(1, u128::MAX), 0);
        assert!(id.interface().len() <= INTERFACE_NAME_MAX);
        assert_eq!(id.to_string().parse::<NicId>(), Ok(id));
        for bad in ["eth0", "bxv", "bxv0123456789-10", "bxv012345678/-0", "bx-default"] {
            assert!(bad.parse::<NicId>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_subnet_contains_its_own_addresses_only() {
        let subnet = Subnet { gateway: "10.88.0.1".parse().unwrap(), prefix: 16 };
        assert!(subnet.contains("10.88.255.9".parse().unwrap()));
        assert!(!subnet.contains("10.89.0.9".parse().unwrap()));
        assert!(!subnet.contains("fd00::1".parse().unwrap()));
    }

    #[test]
    fn a_network_with_a_bad_field_is_refused_by_name() {
        let good = NetworkSpec {
            name: "default".into(),
            subnets: vec![Subnet { gateway: "10.88.0.1".parse().unwrap(), prefix: 16 }],
            nat: true,
            mtu: 1500,
            allowed: vec![],
            allowed_ports: vec![],
        };
        assert_eq!(good.validate(), Ok(()));
        let bad = |change: fn(&mut NetworkSpec)| {
            let mut spec = good.clone();
            change(&mut spec);
            spec.validate().unwrap_err()
        };
        assert!(bad(|s| s.name = "a b".into()).starts_with("name"));
        assert!(bad(|s| s.name = "x".repeat(13)).starts_with("name"));
        assert!(bad(|s| s.mtu = 10).starts_with("mtu"));
        assert!(bad(|s| s.subnets[0].prefix = 33).starts_with("subnets"));
        assert!(bad(|s| s.subnets.clear()).starts_with("subnets"));
    }
}
