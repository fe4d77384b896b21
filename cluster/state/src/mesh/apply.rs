//! Applies commands about the mesh, and keeps networks and published ports away from its addresses and ports.

use std::collections::BTreeSet;

use blixard_api::attachments::{Port, Protocol};
use blixard_netd_api::Subnet;
use blixard_netd_api::routing::{MESH_INDEX_MAX, MeshIndex};

use super::{MeshCommand, MeshRecord, MeshRefusal, PeerRecord};
use crate::address::AddressRange;
use crate::network::{overlap, show};
use crate::{Answer, NodeId, Outcome, Refusal, State};

impl State {
    pub(crate) fn run_mesh(&mut self, command: &MeshCommand) -> Outcome {
        match command {
            MeshCommand::Form(_) if self.mesh().is_some() => {}
            MeshCommand::Configure { from, .. } if self.mesh().map(|mesh| **mesh) != *from => {
                return Err(Refusal::Changed("the mesh".into()));
            }
            MeshCommand::Form(to) | MeshCommand::Configure { to, .. } => {
                self.check_mesh(to)?;
                self.put_mesh(*to);
            }
            MeshCommand::Report { node, spec, key, problem } => {
                let peer = self.peers.edit(*node).ok_or(Refusal::NoNode(*node))?;
                peer.is_confirmed |= problem.is_none();
                (peer.reported, peer.key, peer.problem) = (Some(spec.clone()), *key, problem.clone());
            }
            MeshCommand::Isolation { node, reason } => {
                self.peers.edit(*node).ok_or(Refusal::NoNode(*node))?.isolation.clone_from(reason);
            }
        }
        if let Some(node) = command.sender() {
            self.peer_changed(node);
        }
        Ok(Answer::Done)
    }

    /// The memo of each plan has the settings.
    pub(crate) fn put_mesh(&mut self, mesh: MeshRecord) {
        self.mesh.put(mesh);
        self.mesh_changed();
        self.touch_all_plans();
    }

    /// Tells the scheduler whether a node is in the mesh.
    pub(crate) fn peer_changed(&mut self, node: NodeId) {
        self.view.set_in_mesh(node, self.is_in_mesh(node));
    }

    /// Follows a change of the settings or of the set of nodes.
    pub(crate) fn mesh_changed(&mut self) {
        if self.mesh().is_some() {
            self.number_peers();
            for node in self.peers.keys().copied().collect::<Vec<_>>() {
                self.peer_changed(node);
            }
        }
    }

    /// Gives an index to each node that has none. The search begins at the node's number, so that a new node
    /// does not get the addresses of one that was just removed.
    fn number_peers(&mut self) {
        let mut taken: BTreeSet<MeshIndex> = self.peers.values().map(|peer| peer.index).collect();
        let new: Vec<NodeId> = self.nodes.keys().copied().filter(|node| self.peer(*node).is_none()).collect();
        for node in new {
            let begin = MeshIndex::try_from(node.0 % u64::from(MESH_INDEX_MAX)).unwrap_or(1).max(1);
            if let Some(index) = (begin..=MESH_INDEX_MAX).chain(1..begin).find(|index| taken.insert(*index)) {
                self.peers.put(PeerRecord { node, index, ..PeerRecord::default() });
            }
        }
    }

    pub(crate) fn check_mesh(&self, mesh: &MeshRecord) -> Result<(), MeshRefusal> {
        for subnet in mesh.subnets() {
            if let Some(other) = self.user_of_addresses(subnet) {
                return Err(MeshRefusal::RangeTaken { range: show(subnet), other });
            }
        }
        if let Some(port) = mesh.ports().into_iter().find(|port| self.publishes_udp(*port)) {
            return Err(MeshRefusal::PortTaken(port));
        }
        mesh.ports().into_iter().try_for_each(|port| self.check_link_ports(port, port))?;
        let families: BTreeSet<bool> =
            self.nodes().filter_map(|node| Some(node.endpoint()?.is_ipv4())).collect();
        if !mesh.encrypted && families.len() > 1 { Err(MeshRefusal::MixedFamilies) } else { Ok(()) }
    }

    /// Describes what has some of these addresses, apart from the mesh.
    pub fn user_of_addresses(&self, subnet: Subnet) -> Option<String> {
        if let Some(pool) = self.other_pool(AddressRange::of(subnet), "") {
            return Some(pool);
        }
        let (other, network) = self.overlapping(subnet)?;
        Some(format!("{} of the network {:?}", show(other), network.name))
    }

    /// Whether this UDP port is published on any address.
    pub fn publishes_udp(&self, port: u16) -> bool {
        self.ports.owners(&Port { host: port, ..Port::anywhere(port, 1, Protocol::Udp) }).next().is_some()
    }

    /// The addresses of the tunnels.
    pub fn mesh_subnets(&self) -> impl Iterator<Item = Subnet> + use<> {
        self.mesh().map(|mesh| mesh.subnets()).into_iter().flatten()
    }

    /// The ports of this protocol that the tunnels have.
    pub(crate) fn mesh_ports(&self, protocol: Protocol) -> impl Iterator<Item = u16> + use<> {
        self.mesh().filter(|_| protocol == Protocol::Udp).map(|mesh| mesh.ports()).into_iter().flatten()
    }

    /// Refuses a subnet with addresses of the tunnels.
    pub(crate) fn check_outside_mesh(&self, subnet: Subnet) -> Result<(), Refusal> {
        match self.mesh_subnets().find(|range| overlap(*range, subnet)) {
            Some(range) => Err(MeshRefusal::InRange { subnet: show(subnet), range: show(range) }.into()),
            None => Ok(()),
        }
    }

    /// Refuses to publish a port of the tunnels.
    ///
    /// # Errors
    /// [`MeshRefusal::TunnelPort`], [`MeshRefusal::LinkPort`].
    pub fn check_mesh_ports(&self, port: &Port) -> Result<(), Refusal> {
        self.check_link_ports(port.host, port.last_host())?;
        match self.mesh_ports(port.protocol).find(|own| (port.host..=port.last_host()).contains(own)) {
            Some(own) => Err(MeshRefusal::TunnelPort(own).into()),
            None => Ok(()),
        }
    }

    pub(crate) fn forget_peer(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }
}
