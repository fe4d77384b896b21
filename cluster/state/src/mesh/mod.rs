//! The mesh: the settings of the tunnels between hosts, and what each node has reported about its own.

mod apply;
pub(crate) mod edges;
mod nat;
#[cfg(test)]
pub(crate) mod tests;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use blixard_netd_api::Subnet;
use blixard_netd_api::routing::{Key, MESH_PREFIX, MeshIndex, MeshKey, MeshSpec, PeerSpec, RoutingStatus};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{NodeId, NodeRecord, Refusal, Resource, State};

owns!(MeshRecord, PeerRecord);

/// Longest problem that is recorded, in characters.
const PROBLEM_MAX: usize = 1024;

/// The settings of the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshRecord {
    /// See [`MeshSpec::range`].
    pub range: Ipv4Addr,
    /// See [`MeshSpec::range6`].
    pub range6: Ipv6Addr,
    /// Whether VXLAN runs inside WireGuard.
    pub encrypted: bool,
    /// UDP port of VXLAN.
    pub vxlan_port: u16,
    /// UDP port of WireGuard. It is also reserved without encryption, so that this can be turned on.
    pub wireguard_port: u16,
}

impl MeshRecord {
    /// The IPv4 and the IPv6 addresses of the tunnels.
    pub fn subnets(&self) -> [Subnet; 2] {
        let v4 = Subnet { gateway: self.range.into(), prefix: MESH_PREFIX };
        [v4, Subnet { gateway: self.range6.into(), prefix: 64 }]
    }

    /// The UDP ports of VXLAN and WireGuard.
    pub fn ports(&self) -> [u16; 2] {
        [self.vxlan_port, self.wireguard_port]
    }
}

impl Record for MeshRecord {
    type Key = ();

    fn key(&self) {}

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

/// A node's place in the mesh. Every node has one once the mesh has settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRecord {
    /// The node.
    pub node: NodeId,
    /// The number from which its tunnel addresses follow.
    pub index: MeshIndex,
    /// The tunnels that its newest report is about.
    pub reported: Option<MeshSpec>,
    /// Its tunnels have worked once, so its host keeps guests away from those of others.
    pub is_confirmed: bool,
    /// Its public key. A reboot changes it.
    pub key: Option<MeshKey>,
    /// Why its host cannot set up the tunnels, with the next step.
    pub problem: Option<String>,
    /// Set while its probes reach no other host, with the next step.
    pub isolation: Option<String>,
}

impl Record for PeerRecord {
    type Key = NodeId;

    fn key(&self) -> NodeId {
        self.node
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

/// Changes the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MeshCommand {
    /// Gives the mesh its first settings. It has no effect if there are some.
    Form(MeshRecord),
    /// Replaces the settings. Legal if nothing else has their addresses and ports.
    Configure {
        /// The settings that the proposer has read. It must not undo a change that it has not seen.
        from: Option<MeshRecord>,
        /// The new settings.
        to: MeshRecord,
    },
    /// Records the state of a node's tunnels.
    Report {
        /// The node.
        node: NodeId,
        /// The tunnels that its host was asked for.
        spec: MeshSpec,
        /// The public key of its encrypted tunnel, if it has one.
        key: Option<MeshKey>,
        /// See [`PeerRecord::problem`].
        problem: Option<String>,
    },
    /// Records whether a node reaches no other one through its tunnels.
    Isolation {
        /// The node.
        node: NodeId,
        /// See [`PeerRecord::isolation`].
        reason: Option<String>,
    },
}

impl MeshCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        if self.sender().is_some() { "report_tunnels" } else { "configure_mesh" }
    }

    /// The only node that may propose it. `None`: any node may.
    pub fn sender(&self) -> Option<NodeId> {
        match self {
            Self::Report { node, .. } | Self::Isolation { node, .. } => Some(*node),
            Self::Form(_) | Self::Configure { .. } => None,
        }
    }

    /// See [`Command::configures`](crate::Command::configures).
    pub(crate) fn configures(&self) -> Option<Resource> {
        matches!(self, Self::Configure { .. }).then_some(Resource::Cluster)
    }
}

/// Why the mesh and something else do not fit together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MeshRefusal {
    /// The addresses for the tunnels are in use.
    #[error("the range {range} overlaps with {other}")]
    RangeTaken {
        /// The addresses.
        range: String,
        /// What has some of them.
        other: String,
    },
    /// The port for a tunnel is in use.
    #[error("the port {0}/udp is published")]
    PortTaken(u16),
    /// The tunnels have some of these addresses.
    #[error("{subnet} overlaps with {range}, the addresses of the tunnels between hosts")]
    InRange {
        /// The requested addresses.
        subnet: String,
        /// Those of the tunnels.
        range: String,
    },
    /// The tunnels have this port.
    #[error("the port {0}/udp belongs to the tunnels between hosts")]
    TunnelPort(u16),
    /// One VXLAN device sends over one version of IP.
    #[error("some nodes have IPv4 addresses and others IPv6 addresses, which a trusted network cannot mix")]
    MixedFamilies,
    /// The link has only IPv4 addresses on a host, and one VXLAN device sends over one version of IP.
    #[error("a trusted network with IPv6 addresses cannot have hosts behind NAT")]
    NatNeedsEncryption,
    /// The links need a port that is in use.
    #[error("hosts behind NAT need the port {0} on all hosts, but it is published or belongs to the tunnels")]
    LinkPortTaken(u16),
    /// The links have this port.
    #[error("the port {0} belongs to the connections to hosts behind NAT")]
    LinkPort(u16),
    /// No voter would be left.
    #[error("all other nodes are behind NAT, so none of them can vote or relay")]
    LastReachable,
}

impl From<MeshRefusal> for Refusal {
    fn from(refusal: MeshRefusal) -> Self {
        Self::Mesh(refusal)
    }
}

impl NodeRecord {
    /// The address to which other hosts send the packets of tunnels.
    pub fn endpoint(&self) -> Option<IpAddr> {
        self.contact().map(|address| address.ip().to_canonical())
    }
}

impl State {
    /// The settings of the mesh, once it has some.
    pub fn mesh(&self) -> Option<&Arc<MeshRecord>> {
        self.mesh.one()
    }

    /// Whether the hosts should have tunnels.
    pub fn needs_mesh(&self) -> bool {
        self.nodes.len() > 1
    }

    /// A node's place in the mesh.
    pub fn peer(&self, node: NodeId) -> Option<&Arc<PeerRecord>> {
        self.peers.get(&node)
    }

    /// The tunnels that the host of a node should have.
    pub fn mesh_spec(&self, node: NodeId) -> Option<MeshSpec> {
        let MeshRecord { range, range6, encrypted, vxlan_port, wireguard_port } =
            **self.mesh().filter(|_| self.needs_mesh())?;
        let (index, endpoint) = (self.peer(node)?.index, self.node(node)?.endpoint()?);
        Some(MeshSpec { index, endpoint, range, range6, encrypted, vxlan_port, wireguard_port })
    }

    /// What other hosts know of a node. A later problem does not remove it, so its routes outlast a repair.
    pub fn peer_spec(&self, node: NodeId) -> Option<PeerSpec> {
        let key = self.peer(node).filter(|peer| peer.is_confirmed)?.key;
        let MeshSpec { index, endpoint, .. } = self.mesh_spec(node)?;
        Some(PeerSpec { index, endpoint, key, is_edge: self.is_edge(node) })
    }

    /// Whether a node has yet to report about the tunnels that it should have now.
    pub fn awaits_tunnels(&self, node: NodeId) -> bool {
        let reported = self.peer(node).and_then(|peer| peer.reported.as_ref());
        self.needs_mesh() && (reported.is_none() || reported != self.mesh_spec(node).as_ref())
    }

    /// Whether the tunnels of a node work, as far as it has reported. A single node has none.
    pub fn is_in_mesh(&self, node: NodeId) -> bool {
        self.needs_mesh()
            && !self.awaits_tunnels(node)
            && self.peer(node).is_some_and(|peer| peer.problem.is_none() && peer.isolation.is_none())
    }

    /// Whether VMs on these nodes can reach each other.
    pub fn reaches(&self, one: NodeId, other: NodeId) -> bool {
        one == other || (self.is_in_mesh(one) && self.is_in_mesh(other))
    }

    /// Why one of several nodes is outside the mesh, with the next step.
    pub fn mesh_problem(&self, node: NodeId) -> Option<String> {
        let text = if self.nodes.len() < 2 {
            return None;
        } else if self.mesh().is_none() {
            "the tunnels have no free addresses yet; name some: blixard cluster mesh --range ADDRESS/18"
        } else if self.awaits_tunnels(node) {
            "its tunnels are not set up yet; check that its node, agent and netd run in the same version"
        } else {
            return self.peer(node).and_then(|peer| peer.problem.clone().or_else(|| peer.isolation.clone()));
        };
        Some(text.into())
    }

    /// The command that records netd's answer to `spec`, unless the state has it.
    pub fn tunnel_news(&self, node: NodeId, spec: &MeshSpec, status: &RoutingStatus) -> Option<MeshCommand> {
        let peer = self.peer(node).filter(|_| self.mesh_spec(node).as_ref() == Some(spec))?;
        let problem = status.problems.iter().find(|(key, _)| *key == Key::Mesh);
        let problem: Option<String> = problem.map(|(_, text)| text.chars().take(PROBLEM_MAX).collect());
        // The tunnel may still work while netd has a problem.
        let key = status.key.or(peer.key).filter(|_| spec.encrypted);
        let is_news = self.awaits_tunnels(node) || peer.key != key || peer.problem != problem;
        is_news.then(|| MeshCommand::Report { node, spec: spec.clone(), key, problem })
    }
}
