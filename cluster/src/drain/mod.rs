//! Decides what a drain does with each VM. Pure. The leader acts on these decisions, and the API shows them.

pub(crate) mod linked;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use blixard_api::VmId;
use blixard_api::vm::Desired;

use crate::scheduler::{NodeInfo, Request, View, find_free};
use crate::state::level::OWN_DISK_LEVEL;
use crate::state::vm::disk::{Cause, Tie};
use crate::state::{NodeId, State, VmRecord, scheduling};

/// Why a VM stays on a drained node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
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
    pub renewed: BTreeSet<NodeId>,
    linked: BTreeSet<VmId>,
    copied: BTreeSet<VmId>,
    hopeless: scheduling::Hopeless<'a>,
}

impl<'a> Drain<'a> {
    /// Also returns the VMs of these nodes in the order in which they get targets.
    pub fn of(state: &'a State, nodes: &BTreeSet<NodeId>) -> (Self, Vec<&'a VmRecord>) {
        let mut view = state.view().clone();
        for node in nodes.iter().filter_map(|node| state.node(*node)) {
            view.set_node(NodeInfo { cordoned: true, ..scheduling::node_info(node) });
        }
        let all = nodes.iter().flat_map(|node| state.vms_on(*node));
        let mut vms: Vec<&VmRecord> = all.map(AsRef::as_ref).collect();
        // An older cluster takes evicted VMs off the plan, and they still need their room.
        vms.retain(|vm| vm.desired != Desired::Gone);
        vms.sort_by_key(|vm| (vm.upkeep.leaving.is_none(), Reverse(vm.spec.placement.priority), vm.id));
        let copied = nodes.iter().flat_map(|node| state.copied_on(*node)).collect();
        let linked = linked::among(state, &vms);
        (
            Self {
                state,
                view,
                renewed: BTreeSet::new(),
                linked,
                copied,
                hopeless: scheduling::Hopeless::default(),
            },
            vms,
        )
    }

    /// Chooses the node to which a VM moves, and reserves its room there.
    pub fn target(&mut self, vm: &'a VmRecord) -> Result<NodeId, Stay> {
        self.state.may_give_up_disk(vm, Cause::Drain)?;
        if self.linked.contains(&vm.id) {
            return Err(Stay::Linked);
        }
        if vm.desired != Desired::Running || vm.has_ended() {
            let is_spared = self.state.feature_level() >= OWN_DISK_LEVEL && !vm.restarts_by_itself();
            return Err(if is_spared { Stay::Ended } else { Stay::UntilStart });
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
