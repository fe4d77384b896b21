//! Address pools, and the addresses of the LAN that VMs and services get from them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::ProjectName;
use crate::tolerant::{UnknownName, open_enum};

/// Body of a request that creates or replaces an address pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AddressPoolSpec {
    /// Its addresses, such as `192.0.2.64/28`, `192.0.2.10-192.0.2.19` or `2001:db8::5`.
    pub ranges: Vec<String>,
    /// The projects that may use it. Empty: all.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub projects: Vec<ProjectName>,
}

/// An address pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AddressPoolView {
    /// Name.
    pub name: String,
    /// Its addresses, each range as `FIRST-LAST` or as one address.
    pub ranges: Vec<String>,
    /// The projects that may use it. Empty: all.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub projects: Vec<ProjectName>,
    /// How many addresses are given.
    pub used: u64,
    /// How many are free, at most 4294967295.
    pub free: u64,
}

/// Body of a request that gives a VM or a service an address. Each has at most one of each family.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NewAddress {
    /// The VM. Either this or `service` is needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// The service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The address. Absent: a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<IpAddr>,
    /// The pool. Absent: any that the project may use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// A free address is one of IPv6.
    #[serde(default)]
    pub ipv6: bool,
    /// The project has `address` already, and its VM or service loses it.
    #[serde(default)]
    pub reassign: bool,
}

/// An address of a pool that a project has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AddressView {
    /// The address.
    pub address: String,
    /// Its pool.
    pub pool: String,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Name of the VM to which it leads, if the caller may read that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Name of the service to which it leads, if the caller may read that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The only node whose host may have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Whether it works.
    pub state: AddressState,
    /// Why it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Whether an address works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum AddressState {
    /// It leads nowhere, and stays with its project.
    Reserved,
    /// It waits for a host.
    Pending,
    /// A host answers for it.
    Active,
    /// Its host cannot take it, and keeps trying.
    Failed,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(AddressState);
