//! A VM takes its stored volumes to its node whenever it gets a node, or is to run again. So a VM that is to
//! run, and has a node, has all its volumes there. A stopped VM may be far from them.

use std::sync::Arc;

use blixard_api::vm::{Desired, Phase};

use super::StorageRefusal;
use crate::scheduler::{Explanation, Reason};
use crate::vm::disk::Tie;
use crate::{NodeId, Refusal, State, VmRecord, VolumeRecord, VolumeRefusal};

impl State {
    pub(crate) fn mounted<'a>(&'a self, vm: &'a VmRecord) -> impl Iterator<Item = &'a Arc<VolumeRecord>> {
        let disks = vm.attachments.disks().into_iter();
        disks.filter_map(|mount| self.volume_named(&vm.project, &mount.volume))
    }

    /// After a restore, a host may report a local volume that has moved there without its former VM.
    fn may_have_far_volumes(&self) -> bool {
        !self.storages.is_empty() || self.recovery.one().is_some()
    }

    /// Whether some volume of a VM is not on its node. After a restore of the cluster it may be unknown.
    pub(crate) fn is_far_from_volumes(&self, vm: &VmRecord) -> bool {
        let node_of = |name: &str| self.volume_named(&vm.project, name)?.node;
        self.may_have_far_volumes()
            && vm.attachments.mounts.iter().any(|it| node_of(&it.volume) != Some(vm.node))
    }

    /// The stored volumes of a VM that cannot leave their nodes.
    fn pinned<'a>(&'a self, vm: &'a VmRecord) -> impl Iterator<Item = (NodeId, StorageRefusal)> {
        let volumes = (!vm.stored.storages.is_empty()).then(|| self.mounted(vm)).into_iter().flatten();
        let stored = volumes.filter(|volume| volume.storage.is_some());
        stored.filter_map(|volume| Some((volume.node?, self.may_leave(volume, Some(vm.id)).err()?)))
    }

    /// The only node on which a VM can have its stored volumes now, if there is such a limit.
    pub fn node_of_pinned_volumes(&self, vm: &VmRecord) -> Option<NodeId> {
        self.pinned(vm).next().map(|(node, _)| node)
    }

    /// Checks that no stored volume keeps a VM on its node.
    pub(crate) fn check_stored_ties(&self, vm: &VmRecord) -> Result<(), Tie> {
        match self.pinned(vm).find(|(node, _)| *node == vm.node) {
            Some((_, StorageRefusal::Held { .. })) => Err(Tie::Readers),
            Some((_, StorageRefusal::Unconfirmed(_))) => Err(Tie::Recovery),
            Some(_) => Err(Tie::Copy),
            None => Ok(()),
        }
    }

    /// Checks whether a VM can have its volumes now: no other VM prevents it, and they can come to `node`.
    pub(crate) fn check_volumes_on(&self, vm: &VmRecord, node: NodeId) -> Result<(), Refusal> {
        self.check_free(vm.id, &vm.project, &vm.attachments.mounts)?;
        if !self.may_have_far_volumes() {
            return Ok(());
        }
        self.check_disk_not_moving(vm)?;
        let mut count = 0_usize;
        for mount in vm.attachments.disks() {
            // Its host has not answered since a restore.
            let Some(volume) = self.volume_named(&vm.project, &mount.volume) else {
                return Err(VolumeRefusal::Unknown(mount.volume).into());
            };
            if volume.node == Some(node) {
                continue;
            }
            if volume.storage.is_none() {
                let why = Explanation::words(Reason::Data, &vm.spec.placement);
                return Err(Refusal::NoRoom { node: self.node_name(node), why });
            }
            self.check_access(node, volume.storage.as_deref())?;
            self.may_leave(volume, Some(vm.id))?;
            count = count.saturating_add(self.count_with_copies(volume));
        }
        self.check_count(node, count)
    }

    /// Brings the stored volumes of a VM to its node. The caller has checked [`Self::check_volumes_on`].
    pub(crate) fn take_volumes(&mut self, vm: &VmRecord) {
        if vm.stored.storages.is_empty() {
            return;
        }
        let stored = self.mounted(vm).filter(|volume| volume.storage.is_some());
        for id in stored.map(|volume| volume.id).collect::<Vec<_>>() {
            if let Some(volume) = self.volume(id).cloned() {
                self.hand_over(&volume, vm.node, Some(vm.id));
            }
        }
    }

    /// Lets a user's start overcome a claim that the state does not know, which has made the last start fail.
    pub(crate) fn renew_claims_after_failure(&mut self, vm: &VmRecord) {
        if vm.observed.phase == Phase::Failed && !vm.stored.storages.is_empty() {
            for volume in self.mounted(vm).cloned().collect::<Vec<_>>() {
                self.renew_claim(&volume, Some(vm.id));
            }
        }
    }

    /// Whether a VM does not run, and would lose nothing on another node.
    pub(crate) fn rests_portably(&self, vm: &VmRecord) -> bool {
        let rests = vm.has_ended() || self.is_abandoned(vm);
        rests && vm.is_portable() && vm.desired != Desired::Gone && !self.is_attempt(vm.id)
    }

    /// Whether the start of a VM on its own node would have to wait, or be refused for its volumes.
    pub(crate) fn is_hindered_here(&self, vm: &VmRecord) -> bool {
        let is_able = |node: &Arc<crate::NodeRecord>| node.works() && node.has_storages(&vm.stored.storages);
        !self.node(vm.node).is_some_and(is_able) || self.check_volumes_on(vm, vm.node).is_err()
    }

    /// Whether a resting VM can be placed elsewhere without the answer of its node, which may never come. A
    /// node that is up without its agent would lose its lease by that, and its other VMs would be frozen.
    pub(crate) fn needs_no_release(&self, vm: &VmRecord) -> bool {
        let is_up = self.node(vm.node).is_some_and(|node| node.offer.status == crate::NodeStatus::Up);
        self.rests_portably(vm) && !is_up
    }
}
