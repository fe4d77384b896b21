//! Tests the paths through the mesh, between the tunnel addresses of nodes.
//!
//! * [`echo`]: answers probes, and counts what arrives
//! * [`probe`]: sends them
//! * [`history`]: which paths are due and which are broken (pure)
//! * [`diagnosis`]: the cause of a broken path, from what arrives at both ends (pure)
//!
//! `background/paths.rs` probes all the time, and `operations/paths.rs` for `doctor`.

pub mod diagnosis;
pub mod echo;
pub mod history;
pub mod probe;

use std::net::SocketAddrV4;
use std::sync::{Mutex, MutexGuard};

use blixard_netd_api::routing::{MeshSpec, PROBE_PORT, PeerSpec, VXLAN_DEVICE};
use blixard_util::locks::ignore_poison;

use self::echo::Arrivals;
use self::history::History;
use self::probe::Path;
use crate::state::{NodeId, NodeStatus, State};

/// What this node knows about its paths.
#[derive(Debug, Default)]
pub struct Paths {
    pub arrivals: Arrivals,
    listener: Mutex<Listener>,
    history: Mutex<History>,
}

/// Whether this node answers probes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Listener {
    #[default]
    NoTunnel,
    Listens,
    Failed(String),
}

impl Paths {
    pub fn listener(&self) -> Listener {
        ignore_poison(self.listener.lock()).clone()
    }

    pub fn set_listener(&self, listener: Listener) {
        *ignore_poison(self.listener.lock()) = listener;
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        ignore_poison(self.history.lock())
    }

    /// The tunnels of this node, if they exist.
    pub fn mesh(&self, state: &State, here: NodeId) -> Option<MeshSpec> {
        state.peer_spec(here).filter(|_| self.listener() != Listener::NoTunnel)?;
        state.mesh_spec(here)
    }
}

/// The other nodes that should answer probes.
pub fn peers(state: &State, here: NodeId) -> impl Iterator<Item = (NodeId, PeerSpec)> {
    let up = state.nodes().filter(move |node| node.id != here && node.offer.status == NodeStatus::Up);
    up.filter_map(move |node| Some((node.id, state.peer_spec(node.id)?)))
}

pub fn path(mesh: &MeshSpec, peer: &PeerSpec) -> Path {
    let to = SocketAddrV4::new(mesh.address(peer.index), PROBE_PORT);
    Path { device: VXLAN_DEVICE, from: mesh.address(mesh.index), to }
}
