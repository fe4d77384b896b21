//! The mesh: the tunnels through which VMs on different hosts reach each other.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Body of a request that changes the mesh. What is absent stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdateMesh {
    /// Whether WireGuard encrypts and authenticates the packets between hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// Private IPv4 addresses for the tunnels, with a prefix of 18 bits, such as `10.47.192.0/18`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<String>,
    /// UDP port of VXLAN, from 1024 to 32767.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vxlan_port: Option<u16>,
    /// UDP port of WireGuard, from 1024 to 32767.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wireguard_port: Option<u16>,
}

/// The mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshView {
    /// Its settings. Absent until an operator gives some, or a second node joins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<MeshSettings>,
    /// All nodes of the cluster.
    pub nodes: Vec<MeshNode>,
}

/// The settings of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshSettings {
    /// Whether WireGuard encrypts and authenticates the packets between hosts.
    pub encrypted: bool,
    /// The IPv4 addresses of the tunnels.
    pub range: String,
    /// Their IPv6 addresses.
    pub range6: String,
    /// UDP port of VXLAN. Without encryption, the hosts must reach each other there.
    pub vxlan_port: u16,
    /// UDP port of WireGuard. With encryption, the hosts must reach each other there.
    pub wireguard_port: u16,
}

/// A node's place in the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshNode {
    /// Name of the node.
    pub name: String,
    /// The address to which other hosts send. A host behind NAT has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub endpoint: Option<IpAddr>,
    /// Its IPv4 address inside the tunnels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<IpAddr>,
    /// Whether it takes published ports for other nodes.
    pub edge: bool,
    /// Whether it is up and its tunnels work. A single node has none.
    pub in_mesh: bool,
    /// It is up, and has not yet reported about tunnels with the present settings.
    pub pending: bool,
    /// Why it is outside the mesh, with the next step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
