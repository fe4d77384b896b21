//! Moves a volume, or the disk of a VM, to another storage.
//!
//! A move is a hidden copy. Nothing can change the original meanwhile. The command that records the complete
//! copy also puts it in the place of the original, so no failure leaves a state in between.

use std::sync::Arc;

use blixard_api::storage::{LOCAL, named};
use blixard_api::vm::Desired;
use blixard_api::{ProjectStr, VmId, VolumeId};

use super::{NewStorageMove, StorageRefusal, own_volume_name};
use crate::volume::VOLUMES_MAX;
use crate::{
    Answer, KeptRecord, NodeId, Outcome, Refusal, State, UpdateRefusal, VmRecord, VolumeRecord, VolumeRefusal,
};

/// How many of its former ids a volume remembers.
pub(crate) const FORMER_IDS_MAX: usize = 16;

impl State {
    /// The hidden copy of a volume, or of the disk of a VM, that is being moved.
    pub fn storage_move_of(&self, id: VmId) -> Option<&Arc<VolumeRecord>> {
        let own = self.vm(id).and_then(|vm| self.own_disk(vm));
        self.unfinished_copies(own.map_or(id, |volume| volume.id.untyped())).find(|copy| copy.is_move)
    }

    /// How `volume move` names a volume.
    fn subject(&self, volume: &VolumeRecord) -> String {
        self.owner_of_disk(volume).map_or_else(|| volume.name.clone(), |vm| format!("vm:{}", vm.name))
    }

    pub(crate) fn check_not_moving(&self, volume: &VolumeRecord) -> Result<(), StorageRefusal> {
        let is_moving = volume.is_move || self.storage_move_of(volume.id.untyped()).is_some();
        if is_moving { Err(StorageRefusal::Moving(self.subject(volume))) } else { Ok(()) }
    }

    pub(crate) fn check_disk_not_moving(&self, vm: &VmRecord) -> Result<(), StorageRefusal> {
        self.storage_move_of(vm.id).map_or(Ok(()), |_| Err(StorageRefusal::Moving(format!("vm:{}", vm.name))))
    }

    pub(super) fn begin_storage_move(&mut self, new: &NewStorageMove) -> Outcome {
        let storage = named(Some(&new.storage));
        let is_repeated = |it: &&Arc<VolumeRecord>| {
            it.project == new.project && it.storage.as_deref() == storage && it.removed_since == 0
        };
        if let Some(known) = self.volume(new.id).filter(is_repeated) {
            return Ok(Answer::Volume(Arc::clone(known)));
        }
        if self.has_disk_id(new.id.untyped()) {
            return Err(VolumeRefusal::IdTaken(new.id).into());
        }
        if self.volumes.len() >= VOLUMES_MAX {
            return Err(VolumeRefusal::TooMany(VOLUMES_MAX).into());
        }
        self.check_storage(storage)?;
        let vm = self.vm(new.of).filter(|vm| vm.project == new.project).cloned();
        let volume = match &vm {
            Some(vm) if vm.desired == Desired::Gone => return Err(Refusal::Leaving(vm.name.clone())),
            Some(vm) if vm.holds_volumes() => {
                let (name, what) = (vm.name.clone(), "storage".to_owned());
                return Err(UpdateRefusal::NotStopped { name, what }.into());
            }
            Some(vm) if !vm.has_own_volume => return self.move_local_disk(vm, new),
            Some(vm) => self.own_disk(vm),
            None => self.volume(VolumeId::from_untyped(new.of)),
        };
        let volume = volume.filter(|volume| volume.project == new.project && volume.removed_since == 0);
        let volume = volume.cloned().ok_or_else(|| VolumeRefusal::Unknown(new.of.to_string()))?;
        self.move_volume(&volume, new)
    }

    fn move_volume(&mut self, volume: &Arc<VolumeRecord>, new: &NewStorageMove) -> Outcome {
        let (storage, subject) = (named(Some(&new.storage)), self.subject(volume));
        self.check_not_moving(volume)?;
        self.check_not_staged(&volume.project, volume.id.untyped(), &volume.name)?;
        if volume.storage.as_deref() == storage {
            return Err(StorageRefusal::Arrived { subject, storage: new.storage.clone() }.into());
        }
        if volume.snapshot {
            return Err(VolumeRefusal::IsSnapshot(volume.name.clone()).into());
        }
        if volume.shared {
            return Err(StorageRefusal::Shared(volume.name.clone()).into());
        }
        self.replaceable(volume)?;
        self.check_no_standby(volume.id.untyped())?;
        if volume.node.is_none() {
            // It has no data. The new id lets a repeated command find it.
            self.forget_volume(volume);
            return Ok(Answer::Volume(self.put_volume(VolumeRecord {
                id: new.id,
                storage: storage.map(str::to_owned),
                claim: self.first_claim(storage),
                generation: volume.generation.saturating_add(1),
                ..VolumeRecord::clone(volume)
            })));
        }
        let users = || self.users_of(&volume.project, &volume.name).filter(|vm| vm.desired != Desired::Gone);
        let wanted = new.node.or(users().next().filter(|_| storage.is_none()).map(|vm| vm.node));
        let (copy, node) = self.hidden_copy(new, volume.id.untyped(), wanted)?;
        // A VM that waits for a node may get any.
        if let Some(vm) =
            users().find(|vm| storage.is_none() && (vm.node != node || vm.upkeep.leaving.is_some()))
        {
            let (node, vm) = (self.node_name(node), vm.name.clone());
            return Err(StorageRefusal::UserElsewhere { subject, node, vm }.into());
        }
        Ok(Answer::Volume(self.add_volume(copy)))
    }

    fn hidden_copy(
        &self,
        new: &NewStorageMove,
        of: VmId,
        wanted: Option<NodeId>,
    ) -> Result<(VolumeRecord, NodeId), Refusal> {
        let storage = named(Some(&new.storage));
        let found = self.original(&new.project, of)?;
        let node = self.node_to_copy_on(&found, storage, wanted, None)?;
        // When a lost node returns, a guest that was stopped meanwhile still writes to the original.
        if !self.node(node).is_some_and(|node| node.works()) {
            return Err(StorageRefusal::NodeAway(self.node_name(node)).into());
        }
        let copy = VolumeRecord {
            copy_of: Some(found.original),
            grows: found.grows,
            is_move: true,
            ..self.empty_volume(
                new.id,
                &new.project,
                format!("move-{}", new.id),
                found.size_mib,
                (node, storage),
            )
        };
        self.check_node_for(&copy, node)?;
        Ok((copy, node))
    }

    fn move_local_disk(&mut self, before: &VmRecord, new: &NewStorageMove) -> Outcome {
        self.check_no_standby(before.id)?;
        if let Some(volume) = before.root_volume() {
            return Err(StorageRefusal::Root { vm: before.name.clone(), volume: volume.to_owned() }.into());
        }
        if new.storage == LOCAL {
            let (subject, storage) = (format!("vm:{}", before.name), LOCAL.to_owned());
            return Err(StorageRefusal::Arrived { subject, storage }.into());
        }
        if before.never_forked() {
            return Err(StorageRefusal::Memory(before.name.clone()).into());
        }
        self.check_no_exchange(before)?;
        self.check_copied(before)?;
        let name = own_volume_name(before.id);
        if self.volume_named(&before.project, &name).is_some() {
            return Err(VolumeRefusal::NameTaken(name).into());
        }
        let vm = self.with_own_volume(before, &new.storage);
        self.check_named_storages(None, &vm)?;
        self.check_init(Some(before), &vm)?;
        if before.has_volume {
            let (copy, _) = self.hidden_copy(new, before.id, new.node)?;
            return Ok(Answer::Volume(self.add_volume(copy)));
        }
        let place = (vm.node, Some(new.storage.as_str()));
        let empty = self.empty_volume(new.id, &vm.project, name, vm.spec.disk_mib, place);
        self.check_node_for(&empty, vm.node)?;
        let volume = self.add_volume(VolumeRecord { grows: vm.spec.disk_grows(), ..empty });
        self.replace_disk(vm);
        Ok(Answer::Volume(volume))
    }

    fn with_own_volume(&self, before: &VmRecord, storage: &str) -> VmRecord {
        let mut vm = VmRecord { generation: before.generation.saturating_add(1), ..before.clone() };
        Arc::make_mut(&mut vm.spec).storage = Some(storage.to_owned());
        self.configure_vm(&mut vm);
        vm
    }

    fn replace_disk(&mut self, vm: VmRecord) {
        self.touch_plan(vm.node);
        self.replace_vm(vm);
    }

    pub(super) fn cancel_storage_move(
        &mut self,
        project: &ProjectStr,
        of: VmId,
    ) -> Result<(), StorageRefusal> {
        let copy = self.storage_move_of(of).filter(|copy| copy.project == project).cloned();
        let copy = copy.ok_or(StorageRefusal::NotMoving)?;
        let removed_since = self.touch_plan_of(&copy).max(1);
        self.put_volume(VolumeRecord { removed_since, ..VolumeRecord::clone(&copy) });
        Ok(())
    }

    /// Puts the complete copy of a move in the place of its original.
    pub(crate) fn finish_storage_move(&mut self, copy: VolumeRecord) {
        let Some(source) = copy.copy_of.as_ref().map(|of| of.source()) else { return };
        // A user has meanwhile given a volume the name that the disk needs. That cancels the move.
        if self.vm(source).is_some() && self.volume_named(&copy.project, &own_volume_name(source)).is_some() {
            self.cancel_storage_move(&copy.project, source).ok();
            return;
        }
        let copy = VolumeRecord { is_move: false, root_image: copy.base_image().cloned(), ..copy };
        self.touch_plan_of(&copy);
        if let Some(old) = self.volume(VolumeId::from_untyped(source)).cloned() {
            self.take_place_of_volume(&old, copy);
        } else if let Some(vm) = self.vm(source).cloned() {
            self.take_place_of_disk(&vm, copy);
        }
    }

    fn take_place_of_volume(&mut self, old: &VolumeRecord, copy: VolumeRecord) {
        let removed_since = self.touch_plan_of(old).max(1);
        self.put_volume(VolumeRecord { removed_since, is_move: true, ..old.clone() });
        let former_ids = std::iter::once(old.id.untyped()).chain(old.former_ids.iter().copied());
        let new = self.put_volume(VolumeRecord {
            name: old.name.clone(),
            generation: old.generation.saturating_add(1),
            created_at_ms: old.created_at_ms,
            labels: old.labels.clone(),
            copy_of: old.copy_of.clone(),
            former_ids: former_ids.take(FORMER_IDS_MAX).collect(),
            ..copy
        });
        self.pass_copies_on(old, new.id);
        self.follow_volume(&new.project, &new.name);
    }

    /// With a new placement, the agent turns the local disk into a kept disk.
    fn take_place_of_disk(&mut self, before: &VmRecord, copy: VolumeRecord) {
        let mut vm = self.with_own_volume(before, copy.storage_name());
        (vm.epoch, vm.has_volume, vm.ran_with) = (vm.epoch.saturating_add(1), false, None);
        // A new placement would run a start again that has ended.
        vm.desired = Desired::Stopped;
        self.put_volume(VolumeRecord { name: own_volume_name(vm.id), copy_of: None, ..copy });
        self.replace_disk(vm);
        self.expect_kept(KeptRecord::of_vm(before));
    }
}
