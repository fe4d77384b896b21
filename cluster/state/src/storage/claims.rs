//! When a stored volume may change its node, and how it does.
//!
//! A volume leaves a node only if no VM can use it there any more. Its claim then rises, and the new host has
//! Ceph refuse the clients of the old one. So a host that ignores the end of its lease cannot write either.

use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::vm::Desired;

use super::StorageRefusal;
use crate::vm::disk::Cause;
use crate::{Departure, Leaving, NodeId, NodeStatus, Observed, State, VmRecord, VolumeRecord};

/// Whether a copy has missed its moment. On another node it would get newer data than was asked for.
fn has_failed(copy: &VolumeRecord, original: &VolumeRecord) -> bool {
    copy.problem.is_some() && !copy.is_move && !original.snapshot
}

impl State {
    /// A claim above this one. It follows the clock, so that it also exceeds the claims which a restored
    /// state has lost.
    pub(crate) fn claim_after(&self, claim: u64) -> u64 {
        claim.saturating_add(1).max(self.now_ms)
    }

    pub(super) fn is_node_down(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| node.offer.status == NodeStatus::Down)
    }

    /// Whether the node of a VM is down, and the VM cannot run there, whatever it was doing.
    pub(super) fn is_fenced(&self, vm: &VmRecord) -> bool {
        self.is_lost_with_node(vm)
            || self.node(vm.node).is_some_and(|it| it.offer.vouched && self.is_node_down(it.id))
    }

    /// Whether a VM was stopped or removed on a lost node, which may never confirm that.
    pub(crate) fn is_abandoned(&self, vm: &VmRecord) -> bool {
        vm.desired != Desired::Running && self.is_fenced(vm)
    }

    /// The VMs that hold a volume on its node. One that waits for a node holds it nowhere.
    pub(crate) fn holders<'a>(&'a self, volume: &'a VolumeRecord) -> impl Iterator<Item = &'a Arc<VmRecord>> {
        // A new volume may have the name of a deleted one.
        let users = self.users_of(&volume.project, &volume.name).filter(|_| volume.removed_since == 0);
        users.filter(|vm| {
            Some(vm.node) == volume.node && vm.holds_volumes() && !vm.is_released() && !self.is_abandoned(vm)
        })
    }

    /// The unfinished copies that the node of a volume still makes of it.
    pub(super) fn copies_beside<'a>(
        &'a self,
        volume: &'a VolumeRecord,
    ) -> impl Iterator<Item = &'a Arc<VolumeRecord>> {
        self.unfinished_copies(volume.id.untyped())
            .filter(|copy| copy.node == volume.node && !has_failed(copy, volume))
    }

    /// Checks whether a stored volume can get another node. The VM `mover` goes with it.
    pub(crate) fn may_leave(&self, volume: &VolumeRecord, mover: Option<VmId>) -> Result<(), StorageRefusal> {
        let Some(node) = volume.node else { return Ok(()) };
        if self.awaits_hosts() {
            return Err(StorageRefusal::Unconfirmed(volume.name.clone()));
        }
        let unfinished = |other: &VolumeRecord| StorageRefusal::Unfinished {
            volume: volume.name.clone(),
            unfinished: other.name.clone(),
            node: self.node_name(node),
        };
        let is_down = self.is_node_down(node);
        let is_imported = volume.import && !volume.exists && volume.removed_since == 0;
        if volume.awaited_source().is_some() || (is_imported && !is_down) {
            return Err(unfinished(volume));
        }
        for copy in self.copies_beside(volume) {
            // A copy must not delay a failover.
            if !is_down {
                return Err(unfinished(copy));
            }
            if copy.storage.is_some() {
                self.check_holders(copy, mover, true)?;
            }
        }
        // Only the failover of one reader takes the others along. Otherwise the leader decides when they go.
        let is_failover = mover.and_then(|id| self.vm(id)).is_some_and(|vm| vm.node == node);
        self.check_holders(volume, mover, is_failover)
    }

    fn check_holders(
        &self,
        volume: &VolumeRecord,
        mover: Option<VmId>,
        may_follow: bool,
    ) -> Result<(), StorageRefusal> {
        let fails_over = |vm: &VmRecord| {
            may_follow
                && self.is_lost_with_node(vm)
                && !self.stays_for_recovery(vm)
                && self.check_own_ties(vm, Cause::NodeLost).is_ok()
        };
        match self.holders(volume).find(|vm| Some(vm.id) != mover && !fails_over(vm)) {
            Some(vm) => Err(StorageRefusal::Held {
                volume: volume.name.clone(),
                vm: vm.name.clone(),
                node: self.node_name(vm.node),
            }),
            None => Ok(()),
        }
    }

    /// How many volumes a node gets with this one, at most.
    pub(crate) fn count_with_copies(&self, volume: &VolumeRecord) -> usize {
        self.copies_beside(volume).count().saturating_add(1)
    }

    /// Gives a stored volume to a node, together with the unfinished copies that can be made there. The
    /// caller has checked [`Self::may_leave`].
    pub(crate) fn hand_over(&mut self, volume: &VolumeRecord, to: NodeId, mover: Option<VmId>) {
        if volume.node == Some(to) {
            return;
        }
        let copies = self.unfinished_copies(volume.id.untyped()).filter(|copy| copy.node == volume.node);
        for mut copy in copies.map(|copy| VolumeRecord::clone(copy)).collect::<Vec<_>>() {
            if !has_failed(&copy, volume) && copy.storage.as_ref().is_some_and(|it| self.has_storage(to, it))
            {
                self.change_node_of(&copy, to, mover);
                continue;
            }
            copy.problem
                .get_or_insert_with(|| "its original has left its node before it was complete".into());
            // The original of a move does not change, and stays blocked until a user cancels the move.
            if let Some(original) = copy.copy_of.as_mut().filter(|_| !copy.is_move) {
                original.has_left = true;
            }
            self.put_volume(copy);
        }
        self.change_node_of(volume, to, mover);
    }

    fn change_node_of(&mut self, volume: &VolumeRecord, to: NodeId, mover: Option<VmId>) {
        let others = self.holders(volume).filter(|vm| Some(vm.id) != mover && vm.desired == Desired::Running);
        for vm in others.cloned().collect::<Vec<_>>() {
            self.send_after_volumes(VmRecord::clone(&vm));
        }
        if let Some(from) = volume.node {
            let without = self.touch_plan(from);
            if self.is_node_down(from) {
                self.give_away(from, without);
            }
        }
        let first = self.touch_plan(to).max(1);
        self.put_volume(VolumeRecord {
            node: Some(to),
            claim: self.claim_after(volume.claim),
            problem: volume.problem.clone().filter(|_| volume.is_given_up()),
            removed_since: if volume.removed_since > 0 { first } else { 0 },
            ..volume.clone()
        });
    }

    /// Takes a VM off a node where it does not run. It must not wait there for volumes that have left.
    pub(super) fn send_after_volumes(&mut self, mut vm: VmRecord) {
        vm.upkeep.leaving = Some(Leaving { why: Departure::Waiting, grace_ms: 0, released: true });
        vm.upkeep.parked_since = 0;
        vm.unlisted_since = self.touch_plan(vm.node).max(1);
        if vm.desired == Desired::Running {
            vm.observed = Observed::nothing(vm.observed.start);
        }
        self.replace_vm(vm);
    }

    /// Raises the claim of a volume that nothing uses, because its image may have a higher one. The VM
    /// `ended` does not count as a user.
    pub(crate) fn renew_claim(&mut self, volume: &VolumeRecord, ended: Option<VmId>) {
        let is_idle =
            self.holders(volume).all(|vm| Some(vm.id) == ended) && self.may_leave(volume, ended).is_ok();
        if let Some(node) = volume.node.filter(|_| is_idle && volume.storage.is_some()) {
            self.touch_plan(node);
            self.put_volume(VolumeRecord { claim: self.claim_after(volume.claim), ..volume.clone() });
        }
    }
}
