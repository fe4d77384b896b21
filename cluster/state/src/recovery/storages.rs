//! Adopts storages and claims from the stored plan of a host. Of several hosts that list a volume, the one
//! with the highest claim has had it last.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::VolumeId;

use super::{Note, Subject};
use crate::storage::{Pool, own_volume_name};
use crate::{NodeId, Resource, State, VmRecord, VolumeRecord};

impl State {
    /// Adds a storage, or gives an unused one the pool that a host has. Returns whether it has that pool.
    pub(super) fn adopt_storage(&mut self, name: &str, pool: &Pool) -> bool {
        if self.storage(name).is_some_and(|known| known.pool == *pool) {
            return true;
        }
        self.remove_storage(name, false).ok();
        let is_added = self.add_storage(name, pool).is_ok();
        if is_added {
            self.note_version(Resource::Storage(name.to_owned()));
        }
        is_added
    }

    /// Adds the storages that are newer than the state, even if the host has no volume on them.
    pub(super) fn adopt_pools(&mut self, pools: &BTreeMap<String, Pool>) {
        for (name, pool) in pools {
            if self.storage(name).is_none() && self.is_recovering() {
                self.adopt_storage(name, pool);
            }
        }
    }

    /// Whether a node gets a known volume that its host lists with this claim. The former node then loses it.
    pub(super) fn takes_claim(&mut self, known: &VolumeRecord, node: NodeId, claim: u64) -> bool {
        let Some(former) = known.node.filter(|former| *former != node) else { return true };
        if known.storage.is_some() && claim <= known.claim {
            return false;
        }
        self.confirm(former, known.id.untyped());
        let without = self.touch_plan(former);
        self.give_away(former, without);
        true
    }

    /// Derives from the mounts of an adopted VM where its data is.
    pub(super) fn adopt_storages(&self, vm: &mut VmRecord) {
        vm.has_own_volume |= vm.root_volume() == Some(own_volume_name(vm.id).as_str());
        if let Some(own) = self.own_disk(vm) {
            Arc::make_mut(&mut vm.spec).storage.clone_from(&own.storage);
        }
        self.note_storages(vm);
    }

    /// Turns the copies of moves into ordinary volumes. A move may have ended or have been cancelled since,
    /// so either of its volumes can have the newer data.
    pub(super) fn drop_moves(&mut self) {
        let copies = self.volumes.values().filter(|volume| volume.is_move && volume.removed_since == 0);
        for copy in copies.cloned().collect::<Vec<_>>() {
            self.put_volume(VolumeRecord { is_move: false, ..VolumeRecord::clone(&copy) });
            let text =
                "it is the copy of a move that was given up; remove it unless it has its original's name";
            self.note(Subject::Volume(copy.id), Note::Displaced(text.into()));
            self.fit_quota(&copy.project);
        }
    }

    /// Keeps the disks of removed VMs. Another VM may have mounted one since.
    pub(super) fn drop_expiries(&mut self) {
        for volume in self.expiring_volumes().cloned().collect::<Vec<_>>() {
            self.put_volume(VolumeRecord { expires_at_ms: 0, ..VolumeRecord::clone(&volume) });
        }
    }

    /// The stored volumes whose newest claim the state may not know.
    pub(super) fn unclaimed_volumes(&self) -> Vec<VolumeId> {
        let is_unclaimed = |id: &VolumeId| self.has_note(&Subject::Volume(*id), &Note::Unclaimed);
        self.volumes.keys().copied().filter(is_unclaimed).collect()
    }

    /// Lets the node of a volume use it, although a host that never answered may have had it since.
    pub(super) fn reclaim(&mut self, id: VolumeId) {
        if let Some(volume) = self.volume(id).cloned() {
            self.renew_claim(&volume, None);
        }
    }
}
