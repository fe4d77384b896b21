//! The nics of a VM: one for each of its networks.
//!
//! `spec.network` and the attachments `address`, `mac` and `aliases` describe the first nic, to which
//! published ports lead. The default route uses the first network that is not internal.

use std::net::IpAddr;

pub use blixard_vmm_api::config::{MacAddr, NICS_MAX};
use serde::{Deserialize, Serialize};

use crate::ProjectName;

/// Name of the network for VMs whose spec names none.
pub const DEFAULT_NETWORK: &str = "default";
/// The network name in the spec of a VM without a nic.
pub const NO_NETWORK: &str = "none";

/// What a VM asks of one of its networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Nic {
    /// Name of a network of the project.
    pub network: String,
    /// The IPv4 address. Absent: a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<IpAddr>,
    /// The hardware address. Absent: the cluster chooses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub mac: Option<MacAddr>,
    /// Further names by which other VMs of this network find the VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

/// What a VM has in one of its networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NicView {
    /// Name of the network.
    pub network: String,
    /// The project of the network, if that is not the VM's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub network_project: Option<ProjectName>,
    /// The IPv4 and the IPv6 address.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub addresses: Vec<IpAddr>,
    /// Further names of the VM in this network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// Names do not resolve to the IPv6 address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv4_names_only: bool,
    /// The network does not lead to the outside.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
}

impl Nic {
    /// A nic in this network, with nothing else set.
    pub fn of(network: &str) -> Self {
        Self { network: network.to_owned(), ..Self::default() }
    }
}
