//! Decides what leaves a node, how, and where it goes. Pure. The leader acts on these decisions, and the API
//! shows them.
//!
//! * this file: the order of a drain
//! * `moving`, `attempts`: the moves of a drain, and what follows a failed one
//! * `parts`: tied volumes that move one after the other
//! * `linked`: VMs that must stay with others of their application
//! * `rebalance`: moves that even out the load
//! * `room`: the search for a target, for all planners

mod attempts;
pub(crate) mod linked;
mod moving;
mod parts;
pub(crate) mod rebalance;
pub(crate) mod room;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::vm::Desired;

use self::attempts::{FAILURES_MAX, Failures};
pub use self::moving::Planned;
use crate::scheduler::{NodeInfo, View};
use crate::state::moves::{MoveRecord, MoveRefusal, Subject};
use crate::state::vm::disk::Tie;
use crate::state::{NodeId, NodeStatus, State, VmRecord, VolumeRecord, scheduling};

/// How a VM or volume leaves a drained node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Way {
    /// It will move with its data.
    Moves(Arc<Planned>),
    /// Its move has begun.
    Begun(Arc<MoveRecord>),
}

/// Why a VM or volume stays on a drained node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Stay {
    #[error(transparent)]
    Tied(#[from] Tie),
    #[error("other VMs of its application must be on the same node")]
    Linked,
    #[error("no other node can take it ({0}); it moves as soon as one can")]
    NoRoom(String),
    #[error("node {0} does not answer, and may be able to take it")]
    Silent(String),
    #[error("the drain began before an upgrade; repeat it")]
    Outdated,
    #[error("node {0} has yet to hear from its agent")]
    Unreported(String),
    #[error("its node is down")]
    Down,
    #[error(transparent)]
    Refused(#[from] MoveRefusal),
    #[error("{FAILURES_MAX} moves have failed, and a new drain tries again; the last reason was: {0}")]
    GivenUp(String),
}

impl Stay {
    /// Whether the cause ends by itself.
    pub fn passes(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.passes(),
            Self::Unreported(_) => true,
            other => matches!(other, Self::Silent(_) | Self::Tied(Tie::Job | Tie::Copy)),
        }
    }
}

/// The nodes that are being drained.
pub fn drained(state: &State) -> impl Iterator<Item = NodeId> {
    state.nodes().filter(|node| node.offer.drain_grace_ms.is_some()).map(|node| node.id)
}

/// The drain of some nodes, which need not have begun.
pub struct Drain<'a> {
    state: &'a State,
    /// The cluster with the VMs at the targets that they have got so far.
    view: View,
    /// The nodes for which it plans a new request, instead of continuing the present one.
    renewed: BTreeSet<NodeId>,
    /// VMs that have been starting for so long that they are restarted on their targets.
    pub overdue: BTreeSet<VmId>,
    /// Whether [`Stay::NoRoom`] needs its text, which takes a look at each node.
    pub explains: bool,
    failures: Failures<'a>,
    /// The decision for each member of the groups so far.
    decided: BTreeMap<VmId, Result<Way, Stay>>,
    linked: BTreeSet<VmId>,
}

impl<'a> Drain<'a> {
    /// Also returns the VMs of these nodes in the order in which they get targets. Running ones are first, so
    /// that the host can be rebooted early. For the `renewed` nodes it plans a new request.
    pub fn of(
        state: &'a State,
        nodes: &BTreeSet<NodeId>,
        renewed: BTreeSet<NodeId>,
    ) -> (Self, Vec<&'a VmRecord>) {
        let mut view = state.view().clone();
        for node in nodes.iter().filter_map(|node| state.node(*node)) {
            view.set_node(NodeInfo { cordoned: true, ..scheduling::node_info(node) });
        }
        let all = nodes.iter().flat_map(|node| state.vms_on(*node));
        let mut vms: Vec<&VmRecord> = all.map(AsRef::as_ref).collect();
        vms.retain(|vm| vm.desired != Desired::Gone);
        vms.sort_by_key(|vm| {
            let rests = vm.has_ended() || vm.is_suspended();
            (vm.upkeep.leaving.is_none(), rests, Reverse(vm.spec.placement.priority), vm.id)
        });
        let drain = Self {
            state,
            view,
            overdue: BTreeSet::new(),
            explains: false,
            failures: Failures::of(state, &nodes.difference(&renewed).copied().collect()),
            decided: BTreeMap::new(),
            linked: linked::among(state, &vms),
            renewed,
        };
        (drain, vms)
    }

    /// Decides how a VM leaves, and reserves its room on the target.
    pub fn vm(&mut self, vm: &'a VmRecord) -> Result<Way, Stay> {
        self.check_node(vm.node)?;
        self.moves(self.subject_of(vm), vm.node)
    }

    /// Checks that moves from this node can be planned.
    fn check_node(&self, node: NodeId) -> Result<(), Stay> {
        let Some(own) = self.state.node(node) else { return Ok(()) };
        // A stored request without a revision has told its operator that some VMs keep running.
        let is_outdated = own.offer.drain_grace_ms.is_some() && own.offer.drain_revision == 0;
        if is_outdated && !self.renewed.contains(&node) {
            return Err(Stay::Outdated);
        }
        let others = || self.state.nodes().filter(|it| it.id != node);
        let lacks_target = !others().any(|it| it.offer.has_moves);
        let mut deciding = std::iter::once(own).chain(lacks_target.then(others).into_iter().flatten());
        let late = deciding.find(|it| !it.offer.has_moves && it.offer.status != NodeStatus::Down);
        late.map_or(Ok(()), |it| Err(Stay::Unreported(it.name.clone())))
    }

    /// The local volumes of a node, each before its snapshots. They get their targets after all VMs.
    pub fn volumes(&self, node: NodeId) -> Vec<&'a VolumeRecord> {
        let all = self.state.volumes_on(node).map(AsRef::as_ref);
        let mut local: Vec<&VolumeRecord> =
            all.filter(|it| it.storage.is_none() && it.removed_since == 0 && !it.is_move).collect();
        local.sort_by_key(|volume| volume.snapshot);
        local
    }

    /// The same as [`Self::vm`] for one of these volumes.
    pub fn volume(&mut self, volume: &VolumeRecord, node: NodeId) -> Result<Way, Stay> {
        self.check_node(node)?;
        self.moves(Subject::Volume(volume.id), node)
    }
}
