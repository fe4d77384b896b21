//! Services: one name, one address and published ports for the healthy VMs that have some labels.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::attachments::Port;
use crate::nic::DEFAULT_NETWORK;
use crate::tolerant::{UnknownName, open_enum};
use crate::{ProjectName, VmId};

/// How long guests may keep the address of a VM or a service. A replica is drained for longer than that.
pub const NAME_TTL_SECONDS: u32 = 1;
/// Default of [`ServiceConfig::drain_ms`].
pub const DRAIN_MS_DEFAULT: u64 = 2000;
/// Highest [`ServiceConfig::drain_ms`]. Clients wait for a VM to stop for a minute beyond its grace time.
pub const DRAIN_MS_MAX: u64 = 45_000;

/// What a user asks of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceConfig {
    /// The labels that its VMs have: 1 to 16.
    pub selector: BTreeMap<String, String>,
    /// The network of its address and its VMs.
    pub network: String,
    /// Ports of all nodes that lead to it.
    pub ports: Vec<Port>,
    /// Further names in its network. They hide the same names of VMs.
    pub aliases: Vec<String>,
    /// Its own labels.
    pub labels: BTreeMap<String, String>,
    /// Time for open requests before a VM that has left it is asked to stop, in milliseconds: at most 45,000.
    pub drain_ms: u64,
    /// Each host sends new connections only to the VMs in its own zone, while one of them is fit for that.
    #[serde(skip_serializing_if = "Clone::clone")]
    pub prefer_zone: bool,
}

impl Default for ServiceConfig {
    fn default() -> Self {
        Self {
            selector: BTreeMap::new(),
            network: DEFAULT_NETWORK.to_owned(),
            ports: Vec::new(),
            aliases: Vec::new(),
            labels: BTreeMap::new(),
            drain_ms: DRAIN_MS_DEFAULT,
            prefer_zone: true,
        }
    }
}

/// The request for a new service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateService {
    /// Name. No VM and no other service of the project may have it.
    pub name: String,
    /// Its settings.
    pub spec: ServiceConfig,
    /// VMs that give ports to it in the same step, by name or id, each with all ports that it has afterwards.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vm_ports: BTreeMap<String, Vec<Port>>,
}

/// A change of a service. Each field that is present replaces the setting as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdateService {
    /// The labels that its VMs have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<BTreeMap<String, String>>,
    /// Its network. In another one it gets other addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Published ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<Port>>,
    /// Further names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aliases: Option<Vec<String>>,
    /// Its own labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    /// Time for open requests in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_ms: Option<u64>,
    /// Whether hosts prefer the VMs in their own zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefer_zone: Option<bool>,
    /// VMs that give or take ports in the same step, by name or id, each with all ports that it has
    /// afterwards.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub vm_ports: BTreeMap<String, Vec<Port>>,
}

impl UpdateService {
    /// The settings after this change.
    pub fn applied_to(&self, before: &ServiceConfig) -> ServiceConfig {
        let (change, before) = (self.clone(), before.clone());
        ServiceConfig {
            selector: change.selector.unwrap_or(before.selector),
            network: change.network.unwrap_or(before.network),
            ports: change.ports.unwrap_or(before.ports),
            aliases: change.aliases.unwrap_or(before.aliases),
            labels: change.labels.unwrap_or(before.labels),
            drain_ms: change.drain_ms.unwrap_or(before.drain_ms),
            prefer_zone: change.prefer_zone.unwrap_or(before.prefer_zone),
        }
    }
}

impl From<ServiceConfig> for UpdateService {
    fn from(spec: ServiceConfig) -> Self {
        Self {
            selector: Some(spec.selector),
            network: Some(spec.network),
            ports: Some(spec.ports),
            aliases: Some(spec.aliases),
            labels: Some(spec.labels),
            drain_ms: Some(spec.drain_ms),
            prefer_zone: Some(spec.prefer_zone),
            vm_ports: BTreeMap::new(),
        }
    }
}

/// A service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceView {
    /// Identity. No VM has the same one.
    pub id: VmId,
    /// Name.
    pub name: String,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Its settings, with the ports that the cluster has chosen.
    pub spec: ServiceConfig,
    /// Its addresses, IPv4 first. Each port of them leads to the same port of a VM.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub addresses: Vec<IpAddr>,
    /// Its names resolve only to its IPv4 address.
    pub ipv4_names_only: bool,
    /// The VMs of its network that have its labels and that the caller may read, in order of name.
    pub backends: Vec<Backend>,
}

/// A VM that a service selects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Backend {
    /// Name of the VM.
    pub vm: String,
    /// Name of its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Whether it gets new connections.
    pub state: BackendState,
}

/// Whether a VM gets new connections of a service, or why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum BackendState {
    /// It gets them.
    Serving,
    /// It has no health check, and may not listen yet. It gets them only if no VM is serving.
    Warming,
    /// It is not ready, or has not passed its health check in this start.
    Starting,
    /// It fails its health check.
    Unhealthy,
    /// It is about to stop or to restart.
    Leaving,
    /// It is paused, or its node is suspected or down.
    Unreachable,
    /// Its workload does not run.
    Stopped,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(BackendState);

/// The settings of the service in front of an application's replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Balancer {
    /// Time for open requests in milliseconds, by default 2,000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_ms: Option<u64>,
    /// Whether hosts prefer the replicas in their own zone, as they do by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefer_zone: Option<bool>,
}
