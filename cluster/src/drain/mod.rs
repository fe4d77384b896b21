//! Decides what leaves a node, how, and where it goes. Pure. The leader acts on these decisions, and the API
//! shows them.
//!
//! * this file: the order of a drain, and the evictions of clusters without moves
//! * `moving`, `attempts`: the moves of a drain, and what follows a failed one
//! * `linked`: VMs that must stay with others of their application
//! * `rebalance`: moves that even out the load
//! * `room`: the search for a target, for all planners

mod attempts;
pub(crate) mod linked;
mod moving;
pub(crate) mod rebalance;
pub(crate) mod room;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::vm::Desired;

use self::attempts::{FAILURES_MAX, Failures};
pub use self::moving::Planned;
use crate::scheduler::{NodeInfo, Request, View, find_free};
use crate::state::moves::{MoveRecord, MoveRefusal, Subject};
use crate::state::vm::disk::{Cause, Tie};
use crate::state::{NodeId, NodeOffer, NodeStatus, State, VmRecord, VolumeRecord, scheduling};

/// How a VM or volume leaves a drained node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Way {
    /// It is shut down, and started on this node without its local disk.
    Evicted(NodeId),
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
    #[error("it does not run")]
    Ended,
    #[error("it does not run; it moves when it starts again")]
    UntilStart,
    #[error("it was started during the drain")]
    Started,
    #[error("its disk is being copied; it moves afterwards")]
    Copied,
    #[error("no other node can take it; it moves as soon as one can")]
    NoTarget,
    #[error("no other node can take it ({0}); it moves as soon as one can")]
    NoRoom(String),
    #[error("node {0} does not answer, and may be able to take it")]
    Silent(String),
    #[error("volumes move only in a drain that began at feature level 18, with agents that support moves")]
    NoMoves,
    #[error("node {0} has yet to report whether its agent supports moves")]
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
            other => matches!(other, Self::Copied | Self::Silent(_) | Self::Tied(Tie::Job | Tie::Copy)),
        }
    }
}

/// The nodes whose drains move VMs with their data, among these. A node needs one other with moves, unless
/// it is alone. Its VMs then rather stay than go to an older node with an empty disk.
pub fn with_moves(state: &State, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let able = || state.nodes().filter(|node| node.offer.has_moves).map(|node| node.id);
    if able().nth(1).is_none() && state.nodes().nth(1).is_some() {
        return BTreeSet::new();
    }
    nodes.iter().copied().filter(|node| state.node(*node).is_some_and(|it| it.offer.has_moves)).collect()
}

/// A request from below the feature level has no revision. Its operator was told that some VMs keep running,
/// so raising the level must not restart them.
fn is_old_drain(offer: &NodeOffer) -> bool {
    offer.drain_grace_ms.is_some() && offer.drain_revision == 0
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
    /// See [`with_moves`].
    with_moves: BTreeSet<NodeId>,
    failures: Failures<'a>,
    /// The decision for each member of the groups so far.
    decided: BTreeMap<VmId, Result<Way, Stay>>,
    linked: BTreeSet<VmId>,
    copied: BTreeSet<VmId>,
    hopeless: scheduling::Hopeless<'a>,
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
        let mut with_moves = with_moves(state, nodes);
        let is_old = |id: NodeId| state.node(id).is_some_and(|it| is_old_drain(&it.offer));
        with_moves.retain(|id| renewed.contains(id) || !is_old(*id));
        let all = nodes.iter().flat_map(|node| state.vms_on(*node));
        let mut vms: Vec<&VmRecord> = all.map(AsRef::as_ref).collect();
        // An older cluster takes evicted VMs off the plan, and they still need their room.
        vms.retain(|vm| vm.desired != Desired::Gone);
        vms.sort_by_key(|vm| {
            let rests = with_moves.contains(&vm.node) && (vm.has_ended() || vm.is_suspended());
            (vm.upkeep.leaving.is_none(), rests, Reverse(vm.spec.placement.priority), vm.id)
        });
        let drain = Self {
            state,
            view,
            overdue: BTreeSet::new(),
            explains: false,
            failures: Failures::of(state, &nodes.difference(&renewed).copied().collect()),
            decided: BTreeMap::new(),
            linked: linked::among(state, &vms, &with_moves),
            copied: nodes.iter().flat_map(|node| state.copied_on(*node)).collect(),
            hopeless: scheduling::Hopeless::default(),
            renewed,
            with_moves,
        };
        (drain, vms)
    }

    /// Whether the VMs of this node move with their data.
    pub fn moves_data(&self, node: NodeId) -> bool {
        self.with_moves.contains(&node)
    }

    /// Decides how a VM leaves, and reserves its room on the target.
    pub fn vm(&mut self, vm: &'a VmRecord) -> Result<Way, Stay> {
        if self.moves_data(vm.node) {
            self.moves(self.subject_of(vm), vm.node)
        } else {
            if vm.upkeep.leaving.is_none() {
                self.check_reported(vm.node)?;
            }
            self.eviction(vm).map(Way::Evicted)
        }
    }

    /// Checks that no outstanding report can give moves to this node. An eviction would lose disks.
    fn check_reported(&self, node: NodeId) -> Result<(), Stay> {
        let is_new = |it: &NodeOffer| self.renewed.contains(&node) || !is_old_drain(it);
        let Some(own) = self.state.node(node).filter(|it| is_new(&it.offer)) else { return Ok(()) };
        let others = own.offer.has_moves.then(|| self.state.nodes()).into_iter().flatten();
        let mut deciding = std::iter::once(own).chain(others);
        let late = deciding.find(|it| it.offer.awaits_mobility && it.offer.status != NodeStatus::Down);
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
        if self.moves_data(node) {
            return self.moves(Subject::Volume(volume.id), node);
        }
        self.check_reported(node)?;
        Err(Stay::NoMoves)
    }

    /// Chooses the node on which a VM starts without its local disk.
    fn eviction(&mut self, vm: &'a VmRecord) -> Result<NodeId, Stay> {
        self.state.may_give_up_disk(vm, Cause::Drain)?;
        if self.linked.contains(&vm.id) {
            return Err(Stay::Linked);
        }
        if vm.desired != Desired::Running || vm.has_ended() {
            return Err(if vm.restarts_by_itself() { Stay::UntilStart } else { Stay::Ended });
        }
        // The operator was told that it stays, and its user has asked only for a start.
        let request = self.state.node(vm.node).map_or(0, |node| node.offer.drain_revision);
        if request > 0 && request == vm.upkeep.started_after_drain && !self.renewed.contains(&vm.node) {
            return Err(Stay::Started);
        }
        if self.copied.contains(&vm.id) {
            return Err(Stay::Copied);
        }
        self.reserve(vm).ok_or(Stay::NoTarget)
    }

    fn reserve(&mut self, vm: &'a VmRecord) -> Option<NodeId> {
        if self.hopeless.has_one_like(vm) {
            return None;
        }
        let (state, request) = (self.state, scheduling::request(vm));
        let image = request.image.filter(|_| state.all_keep_images());
        self.view.take(vm.node, vm.id);
        let target = find_free(&self.view, &Request { image, ..request }).filter(|node| {
            state.node(*node).is_some_and(|node| node.takes_vms()) && state.fits_plan(vm, *node).is_ok()
        });
        match target {
            Some(node) => self.view.put(node, scheduling::placed_whole(vm)),
            None => scheduling::put(&mut self.view, vm),
        }
        // A similar VM may find a node in the failure domain that it frees itself.
        if target.is_none() && vm.spec.placement.anti_affinity.is_empty() {
            self.hopeless.add(vm);
        }
        target
    }
}
