//! Nodes behind NAT. They call other nodes directly, and are reached through `blixard-link`.

use std::net::SocketAddr;

use blixard_api::attachments::{Port, Protocol};
use blixard_netd_api::linked::{self, LOCAL_PORT, address_of};
use blixard_netd_api::routing::PeerSpec;

use super::MeshRefusal;
use crate::{NodeId, NodeRecord, State};

impl NodeRecord {
    /// Whether other hosts have no address for it.
    pub fn is_behind_nat(&self) -> bool {
        self.address.is_none() && self.link_key.is_some()
    }

    /// The address to which another node connects.
    pub fn contact(&self) -> Option<SocketAddr> {
        self.address.or_else(|| self.is_behind_nat().then(|| (address_of(self.id.0), LOCAL_PORT).into()))
    }
}

impl State {
    /// Whether the hosts need `blixard-link`.
    pub fn has_nodes_behind_nat(&self) -> bool {
        self.nodes().any(|node| node.is_behind_nat())
    }

    /// What the host of `from` knows of another node. A host behind NAT reaches all through its link.
    pub fn peer_spec_from(&self, from: NodeId, node: NodeId) -> Option<PeerSpec> {
        let spec = self.peer_spec(node)?;
        let is_linked = self.node(from)?.is_behind_nat();
        Some(if is_linked { PeerSpec { endpoint: address_of(node.0).into(), ..spec } } else { spec })
    }

    /// Refuses a node behind NAT if its tunnels or the links could not work.
    ///
    /// # Errors
    /// See [`MeshRefusal`].
    pub fn check_nat(&self) -> Result<(), MeshRefusal> {
        let is_plain = self.mesh().is_some_and(|mesh| !mesh.encrypted);
        if is_plain && self.nodes().any(|node| node.endpoint().is_some_and(|it| it.is_ipv6())) {
            return Err(MeshRefusal::NatNeedsEncryption);
        }
        let is_published = |host, protocol| {
            self.ports.owners(&Port { host, ..Port::anywhere(host, 1, protocol) }).next().is_some()
        };
        let is_taken = |port: &u16| {
            [Protocol::Tcp, Protocol::Udp].into_iter().any(|protocol| is_published(*port, protocol))
                || self.mesh_ports(Protocol::Udp).any(|own| own == *port)
        };
        linked::PORTS.into_iter().find(is_taken).map_or(Ok(()), |port| Err(MeshRefusal::LinkPortTaken(port)))
    }

    /// Refuses to use one of these ports while the links need it.
    pub(super) fn check_link_ports(&self, first: u16, last: u16) -> Result<(), MeshRefusal> {
        match linked::PORTS.into_iter().find(|port| (first..=last).contains(port)) {
            Some(port) if self.has_nodes_behind_nat() => Err(MeshRefusal::LinkPort(port)),
            _ => Ok(()),
        }
    }

    /// Refuses to remove the last node that can vote and relay.
    pub(crate) fn check_reachable_without(&self, leaving: NodeId) -> Result<(), MeshRefusal> {
        let mut others = self.nodes().filter(|node| node.id != leaving);
        if others.all(|node| node.is_behind_nat()) { Err(MeshRefusal::LastReachable) } else { Ok(()) }
    }
}
