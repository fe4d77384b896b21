//! Creates named volumes: empty ones, imports, and copies of volumes and disks.

use std::sync::Arc;

use blixard_api::vm::Desired;
use blixard_api::volume::VOLUME_MIB;
use blixard_api::{ProjectStr, VmId, VolumeId};

use crate::standby::Bound;
use crate::volume::apply::disk_usage;
use crate::volume::{Original, VOLUMES_MAX};
use crate::{
    Answer, JobRefusal, NewVolume, NodeId, Outcome, Refusal, ShareRefusal, State, VolumeRecord, VolumeRefusal,
};

/// What a copy is made from.
pub(crate) struct Found {
    pub(crate) original: Original,
    pub(crate) size_mib: u64,
    node: NodeId,
    pub(crate) grows: bool,
}

impl State {
    pub(super) fn create_volume(&mut self, new: &NewVolume, now_ms: u64) -> Outcome {
        if let Some(known) = self.created_before(new) {
            return Ok(Answer::Volume(Arc::clone(known)));
        }
        let (volume, old) = self.record_for(new, now_ms)?;
        if let Some(old) = &old {
            self.set_aside(old, new.id);
        }
        Ok(Answer::Volume(self.add_volume(volume)))
    }

    /// Checks whether this state would accept a new volume.
    ///
    /// # Errors
    /// What the command would be refused with.
    pub fn check_new_volume(&self, new: &NewVolume) -> Result<(), Refusal> {
        if self.created_before(new).is_some() { Ok(()) } else { self.record_for(new, 0).map(drop) }
    }

    /// The volume that an earlier attempt of the same request has created.
    fn created_before(&self, new: &NewVolume) -> Option<&Arc<VolumeRecord>> {
        let known = self.volumes.get(&new.id)?;
        (known.project == new.project && known.name == new.name && known.removed_since == 0).then_some(known)
    }

    /// The record of a new volume, and the volume that it replaces.
    pub(crate) fn record_for(
        &self,
        new: &NewVolume,
        now_ms: u64,
    ) -> Result<(VolumeRecord, Option<Arc<VolumeRecord>>), Refusal> {
        if self.has_disk_id(new.id.untyped()) || self.is_standby_id(new.id.untyped()) {
            return Err(VolumeRefusal::IdTaken(new.id).into());
        }
        let old = match self.volume_named(&new.project, &new.name) {
            Some(old) if new.replace => Some(self.replaceable(old)?),
            Some(_) => return Err(VolumeRefusal::NameTaken(new.name.clone()).into()),
            None => None,
        };
        if self.volumes.len() >= VOLUMES_MAX {
            return Err(VolumeRefusal::TooMany(VOLUMES_MAX).into());
        }
        let found = new.copy_of.map(|id| self.original(&new.project, id)).transpose()?;
        let defaults = self.defaults(&new.project).filter(|_| !new.import);
        let default_mib = defaults.and_then(|defaults| defaults.effective.disk_mib).unwrap_or(VOLUME_MIB);
        let inherited = old.as_ref().map(|old| old.grows).or(found.as_ref().map(|of| of.grows));
        let grows = new.grows || (new.size_mib.is_none() && inherited.unwrap_or(defaults.is_some()));
        let usual = || found.as_ref().map_or(default_mib, |of| of.size_mib);
        let size_mib =
            new.size_mib.unwrap_or_else(|| usual().max(old.as_ref().map_or(0, |old| old.size_mib)));
        let storage = self.storage_for(new)?;
        let stored_old = old.as_ref().filter(|old| old.storage.is_some() && old.node.is_some());
        let mut node = new.node.or(stored_old.and_then(|old| old.node));
        if let Some(of) = &found {
            node = Some(self.node_to_copy_on(of, storage.as_deref(), new.node, old.as_deref())?);
            if size_mib < of.size_mib {
                let name = of.original.name.clone();
                return Err(VolumeRefusal::Shrinks { name, has: of.size_mib }.into());
            }
        }
        let shared = self.will_be_shared(new)?;
        // A stored volume stays as a snapshot when it is replaced.
        let freed = old.as_ref().filter(|_| stored_old.is_none());
        let more = size_mib.saturating_sub(freed.map_or(0, |old| old.size_mib));
        self.check_without_kept(&new.project, disk_usage(more))?;
        if freed.is_some() {
            self.check_replacement(&new.project, more)?;
        } else {
            self.check_beside_kept(&new.project, size_mib.saturating_sub(self.adopted_mib(new)))?;
        }
        // This lets a client change the labels of an unused volume in one step.
        let relabels = !new.labels.is_empty();
        let labelled = old.as_ref().filter(|old| old.node.is_some() || !relabels);
        let labels = labelled.map_or(&new.labels, |old| &old.labels).clone();
        let volume = VolumeRecord {
            id: new.id,
            project: new.project.clone(),
            name: new.name.clone(),
            size_mib,
            node,
            generation: 1,
            created_at_ms: now_ms,
            labels,
            // If it is gone by now, the agent reports a loss instead of creating an empty one.
            exists: new.kept,
            problem: None,
            copy_of: found.map(|of| of.original),
            root_image: self.adopted(new).and_then(|kept| kept.image).map(Into::into),
            snapshot: new.snapshot,
            import: new.import,
            shared,
            grows,
            removed_since: 0,
            claim: self.first_claim(storage.as_deref()),
            storage,
            is_move: false,
            former_ids: Vec::new(),
            expires_at_ms: 0,
            standby: new.standby_ms.map_or(old.as_ref().and_then(|old| old.standby), Bound::chosen),
        };
        self.check_standby_of_new(&volume, old.as_deref())?;
        node.map_or(Ok(()), |node| self.check_node_for(&volume, node))?;
        Ok((volume, old))
    }

    /// The record of a volume without content, which the present command creates.
    pub(crate) fn empty_volume(
        &self,
        id: VolumeId,
        project: &ProjectStr,
        name: String,
        size_mib: u64,
        (node, storage): (NodeId, Option<&str>),
    ) -> VolumeRecord {
        VolumeRecord {
            id,
            project: project.to_owned(),
            name,
            size_mib,
            node: Some(node),
            generation: 1,
            created_at_ms: self.now_ms,
            labels: Default::default(),
            exists: false,
            problem: None,
            copy_of: None,
            root_image: None,
            snapshot: false,
            import: false,
            shared: false,
            removed_since: 0,
            grows: false,
            storage: storage.map(str::to_owned),
            claim: self.first_claim(storage),
            is_move: false,
            former_ids: Vec::new(),
            expires_at_ms: 0,
            standby: None,
        }
    }

    /// The node that makes a copy. `old` is the volume that the copy replaces.
    pub(crate) fn node_to_copy_on(
        &self,
        of: &Found,
        storage: Option<&str>,
        wanted: Option<NodeId>,
        old: Option<&VolumeRecord>,
    ) -> Result<NodeId, Refusal> {
        self.node_for_copy((&of.original, of.node), storage, wanted, old)?.ok_or_else(|| {
            let (original, node) = (of.original.name.clone(), self.node_name(of.node));
            VolumeRefusal::OriginalElsewhere { original, node }.into()
        })
    }

    /// Checks whether a node can take a new volume.
    pub(crate) fn check_node_for(&self, volume: &VolumeRecord, node: NodeId) -> Result<(), Refusal> {
        self.node(node).ok_or(Refusal::NoNode(node))?;
        self.check_access(node, volume.storage.as_deref())?;
        self.check_count(node, 1)?;
        self.check_disk(node, volume.local_mib(), 0)
    }

    /// Whether a new volume is shared. A copy is of the same kind as its original.
    fn will_be_shared(&self, new: &NewVolume) -> Result<bool, ShareRefusal> {
        let shared = match new.copy_of {
            Some(of) => self.volume(VolumeId::from_untyped(of)).is_some_and(|of| of.shared),
            None => new.shared && !new.import,
        };
        if new.shared && !shared {
            return Err(ShareRefusal::Foreign(new.name.clone()));
        }
        if shared
            && self.users_of(&new.project, &new.name).any(|vm| vm.root_volume() == Some(new.name.as_str()))
        {
            return Err(ShareRefusal::Root(new.name.clone()));
        }
        if new.shared && !new.kept {
            self.nodes_with(&new.project, &[], new.node)?;
        }
        Ok(shared)
    }

    /// The volume, or the VM with the disk, that a copy is to be made from.
    pub(crate) fn original(&self, project: &ProjectStr, id: VmId) -> Result<Found, Refusal> {
        if let Some(vm) = self.vms.get(&id).filter(|vm| vm.project == project) {
            if vm.desired == Desired::Gone {
                return Err(Refusal::Leaving(vm.name.clone()));
            }
            if let Some(own) = self.own_disk(vm) {
                return self.original(project, own.id.untyped());
            }
            if !vm.has_volume || vm.unlisted_since > 0 {
                return Err(VolumeRefusal::Empty(vm.name.clone()).into());
            }
            self.check_no_exchange(vm)?;
            let original = Original { is_vm: true, ..Original::of(id, &vm.name, Some(vm.image_below())) };
            return Ok(Found {
                original,
                size_mib: vm.spec.disk_mib,
                node: vm.node,
                grows: vm.spec.disk_grows(),
            });
        }
        let volume = self
            .volume(VolumeId::from_untyped(id))
            .filter(|volume| volume.project == project && volume.removed_since == 0);
        let volume = volume.ok_or_else(|| VolumeRefusal::Unknown(id.to_string()))?;
        self.check_not_staged(project, id, &volume.name)?;
        if let Some(vm) = self.owner_of_snapshot(volume) {
            return Err(JobRefusal::Temporary { snapshot: volume.name.clone(), vm: vm.name.clone() }.into());
        }
        self.check_not_moving(volume)?;
        let image = self.image_below_volume(volume);
        let original = match self.owner_of_disk(volume) {
            Some(vm) => {
                Original { is_vm: true, volume: Some(volume.id), ..Original::of(vm.id, &vm.name, image) }
            }
            None => Original::of(id, &volume.name, image),
        };
        let node = volume.node.filter(|_| volume.exists);
        let node = node.ok_or_else(|| VolumeRefusal::Empty(original.name.clone()))?;
        Ok(Found { original, size_mib: volume.size_mib, node, grows: volume.grows })
    }
}
