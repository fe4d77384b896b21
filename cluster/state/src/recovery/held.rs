//! The moves that a host was sending when the state was lost.
//!
//! Such a move may have been handed over, so its target may run the group. The source's plan lists it as
//! outgoing until all hosts have answered or are given up. Until then its agent neither resumes a sealed
//! guest nor starts one. That also holds for a newer VM that mounts a volume of the group.

use std::collections::{BTreeMap, BTreeSet};

use blixard_agent_api::{HostPlan, MovePlan};
use blixard_api::VmId;
use serde::{Deserialize, Serialize};

use super::{Order, RecoveryRefusal};
use crate::{Command, NodeId, State};

/// An outgoing move of a stored plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeldMove {
    /// The source.
    node: NodeId,
    /// The revision of the lost state from which that plan is.
    at: u64,
    group: MovePlan,
    /// What users have asked of its VMs since the recovery. That also holds on the target.
    orders: BTreeMap<VmId, Order>,
    /// The group may continue on the source.
    is_released: bool,
}

impl HeldMove {
    fn holds(&self, node: NodeId, id: VmId) -> bool {
        !self.is_released && self.node == node && self.group.has(id)
    }
}

impl State {
    fn held_moves(&self) -> impl Iterator<Item = &HeldMove> {
        self.recovery.one().into_iter().flat_map(|recovery| &recovery.held)
    }

    pub(super) fn hold_moves(&mut self, node: NodeId, at: u64, groups: &[MovePlan]) {
        let is_repeated = self.held_moves().any(|held| held.node == node);
        let Some(host) = self.unheard.get(&node).filter(|_| !is_repeated).cloned() else { return };
        let held = groups.iter().map(|group| {
            let orders = group.vms.iter().filter_map(|id| Some((*id, *host.orders.get(id)?))).collect();
            HeldMove { node, at, group: group.clone(), orders, is_released: false }
        });
        if let Some(recovery) = self.recovery.edit(()) {
            recovery.held.extend(held);
        }
    }

    /// Whether this VM has not continued on its node since the recovery, and may run on another one.
    pub(super) fn is_held(&self, id: VmId) -> bool {
        self.vm(id).is_some_and(|vm| self.held_moves().any(|held| held.holds(vm.node, id)))
    }

    /// Whether a node was sending this volume before that revision of the lost state.
    pub(super) fn was_sent_before(&self, node: NodeId, id: VmId, at: u64) -> bool {
        self.held_moves().any(|held| held.node == node && held.at < at && held.group.has(id))
    }

    /// For the proposer. The log has such commands that have succeeded, so `apply` cannot check this.
    ///
    /// # Errors
    /// A new VM would mount a volume of which another host may have a newer copy.
    pub fn check_held_volumes(&self, command: &Command) -> Result<(), RecoveryRefusal> {
        let Command::CreateVm { project, attachments, .. } = command.unconditional() else { return Ok(()) };
        let Some(host) = self.awaited_hosts().next() else { return Ok(()) };
        let mut volumes = attachments.mounts.iter().filter_map(|it| self.volume_named(project, &it.volume));
        let held = volumes.find(|volume| {
            self.held_moves()
                .any(|held| volume.node.is_some_and(|node| held.holds(node, volume.id.untyped())))
        });
        held.map_or(Ok(()), |volume| {
            Err(RecoveryRefusal::MayRunElsewhere { vm: volume.name.clone(), host: host.name.clone() })
        })
    }

    /// What a user has asked of a VM that this node was sending.
    pub(super) fn held_order(&self, node: NodeId, id: VmId) -> Option<Order> {
        self.held_moves().filter(|held| held.node == node).find_map(|held| held.orders.get(&id).copied())
    }

    pub(super) fn order_held(&mut self, node: NodeId, id: VmId, order: Order) {
        if self.is_held(id)
            && let Some(recovery) = self.recovery.edit(())
        {
            for held in recovery.held.iter_mut().filter(|held| held.holds(node, id)) {
                held.orders.insert(id, order);
            }
        }
    }

    /// Takes the rest of the groups that have arrived on `target` off the plans of their sources. Those VMs
    /// were removed or have moved on, so their older copies must not continue.
    pub(super) fn drop_sent_vms(&mut self, target: NodeId) {
        let mut left = Vec::new();
        for held in self.held_moves().filter(|held| !held.is_released && held.node != target) {
            let volumes = held.group.volumes.iter().map(|id| id.untyped());
            if held.group.vms.iter().copied().chain(volumes).any(|id| self.is_on(id, target)) {
                left.extend(held.group.vms.iter().map(|id| (held.node, *id)));
            }
        }
        for (source, id) in left {
            if self.is_on(id, source) {
                self.note_missing(source, id);
                self.touch_plan(source);
            }
        }
    }

    /// Lets the groups continue on their sources once no host is awaited.
    pub(super) fn release_moves(&mut self) {
        let is_recovering = self.is_recovering();
        let due = self.held_moves().filter(|held| !held.is_released || !is_recovering);
        let sources: BTreeSet<NodeId> = due.map(|held| held.node).collect();
        if sources.is_empty() || self.awaits_hosts() {
            return;
        }
        if let Some(recovery) = self.recovery.edit(()) {
            // A target that was given up may still answer before the end of the recovery.
            recovery.held.retain(|_| is_recovering);
            recovery.held.iter_mut().for_each(|held| held.is_released = true);
        }
        for source in sources {
            self.touch_plan(source);
        }
    }

    /// The held moves of a node, with those of their members that its plan lists.
    pub(crate) fn held_in(&self, node: NodeId, plan: &HostPlan) -> Vec<MovePlan> {
        let mut held = self.held_moves().filter(|held| held.node == node && !held.is_released).peekable();
        if held.peek().is_none() {
            return Vec::new();
        }
        let volumes = plan.volumes.iter().map(|volume| volume.id.untyped());
        let listed: BTreeSet<VmId> = plan.vms.iter().map(|vm| vm.vm).chain(volumes).collect();
        // A VM can be in only one group.
        let mut members: BTreeSet<VmId> = self.held_moves().flat_map(|held| held.group.ids()).collect();
        let groups = held.map(|held| {
            let mut group = held.group.clone();
            let users = plan
                .vms
                .iter()
                .filter(|vm| vm.mounts.iter().any(|it| held.group.volumes.contains(&it.volume)));
            group.vms.extend(users.map(|vm| vm.vm).filter(|id| members.insert(*id)));
            group.vms.retain(|id| listed.contains(id));
            for ids in [&mut group.volumes, &mut group.stored] {
                ids.retain(|id| listed.contains(&id.untyped()));
            }
            group.live = group.live.filter(|id| listed.contains(id));
            group
        });
        groups.filter(|group| group.ids().next().is_some()).collect()
    }

    /// Whether [`Self::held_in`] has anything for this node.
    pub(crate) fn holds_moves_on(&self, node: NodeId) -> bool {
        self.held_moves().any(|held| held.node == node && !held.is_released)
    }
}
