//! The storage and the node of a new volume, and what becomes of a stored volume that it replaces.

use std::sync::Arc;

use blixard_api::storage::{LOCAL, named};
use blixard_api::{VolumeId, moment};

use super::StorageRefusal;
use crate::volume::Original;
use crate::{NewVolume, NodeId, Refusal, State, VolumeRecord};

impl State {
    /// The stored volume that a copy is made from.
    fn stored_source(&self, original: &Original) -> Option<&Arc<VolumeRecord>> {
        self.volume(VolumeId::from_untyped(original.source())).filter(|volume| volume.storage.is_some())
    }

    /// The storage of a new volume. `None` stands for the hosts' own disks.
    ///
    /// # Errors
    /// The storage is unknown, or not possible for this volume.
    pub fn storage_for(&self, new: &NewVolume) -> Result<Option<String>, Refusal> {
        let old = self.volume_named(&new.project, &new.name).filter(|old| new.replace && old.node.is_some());
        let original = new.copy_of.and_then(|id| match self.vm(id) {
            Some(vm) => self.own_disk(vm),
            None => self.volume(VolumeId::from_untyped(id)),
        });
        let original = original.filter(|volume| volume.project == new.project);
        let is_shared = new.shared || original.is_some_and(|volume| volume.shared);
        let storage = match (new.storage.as_deref(), old) {
            (Some(wanted), Some(old)) if wanted != old.storage_name() => {
                let (subject, is) = (old.name.clone(), old.storage_name().to_owned());
                return Err(StorageRefusal::Elsewhere { subject, is, wanted: wanted.to_owned() }.into());
            }
            (Some(wanted), _) => wanted,
            (None, Some(old)) => old.storage_name(),
            (None, None) if new.copy_of.is_some() => original.map_or(LOCAL, |volume| volume.storage_name()),
            (None, None) if is_shared || new.kept => LOCAL,
            (None, None) => self.default_storage(&new.project).unwrap_or(LOCAL),
        };
        let storage = named(Some(storage));
        self.check_storage(storage)?;
        match storage {
            Some(_) if is_shared => Err(StorageRefusal::Shared(new.name.clone()).into()),
            Some(_) if new.kept => Err(StorageRefusal::Kept(new.name.clone()).into()),
            _ => Ok(storage.map(str::to_owned)),
        }
    }

    /// The node that makes a copy whose original is on the node `at`. `None` if a local original is not where
    /// the copy must be.
    pub(crate) fn node_for_copy(
        &self,
        (original, at): (&Original, NodeId),
        storage: Option<&str>,
        wanted: Option<NodeId>,
        old: Option<&VolumeRecord>,
    ) -> Result<Option<NodeId>, Refusal> {
        let needed = wanted.or(old.filter(|old| old.storage.is_none()).and_then(|old| old.node));
        let Some(source) = self.stored_source(original) else {
            return Ok(needed.is_none_or(|node| node == at).then_some(at));
        };
        let check = |node: NodeId| -> Result<(), Refusal> {
            if node != at {
                self.node(node).ok_or(Refusal::NoNode(node))?;
                self.check_access(node, source.storage.as_deref())?;
                self.may_leave(source, None)?;
                self.check_count(node, self.count_with_copies(source).saturating_add(1))?;
            }
            Ok(())
        };
        if let Some(node) = needed {
            return check(node).map(|()| Some(node));
        }
        // On the node of the replaced volume, its VM can be started before the copy is complete.
        let storages: Vec<&str> = source.storage.as_deref().into_iter().chain(storage).collect();
        let best = || self.best_node(&storages, None).map(|node| node.id);
        let is_able = |node: &NodeId| {
            self.node(*node).is_some_and(|it| it.works() && it.has_storages(&storages))
                && (*node == at || self.holders(source).next().is_none())
                && check(*node).is_ok()
        };
        let mut usual = old.and_then(|old| old.node).into_iter().chain([at]);
        Ok(usual.find(is_able).or_else(|| best().filter(is_able)).or(Some(at)))
    }

    /// Stores a new volume. The stored original of a copy comes to its node.
    pub(crate) fn add_volume(&mut self, volume: VolumeRecord) -> Arc<VolumeRecord> {
        let source = volume.copy_of.as_ref().and_then(|of| self.stored_source(of)).cloned();
        if let Some((source, node)) = source.zip(volume.node) {
            self.hand_over(&source, node, None);
        }
        self.touch_plan_of(&volume);
        self.put_volume(volume)
    }

    /// The claim of a new volume.
    pub(crate) fn first_claim(&self, storage: Option<&str>) -> u64 {
        storage.map_or(0, |_| self.claim_after(0))
    }

    /// Turns a stored volume that `new` replaces into a snapshot, because hosts keep only their own disks.
    pub(crate) fn keep_as_snapshot(&mut self, old: &VolumeRecord, new: VolumeId) {
        let image = self.image_below_volume(old);
        let original = match self.owner_of_disk(old) {
            Some(vm) => Original { is_vm: true, ..Original::of(vm.id, &vm.name, image) },
            None => Original::of(new.untyped(), &old.name, image),
        };
        let stem = original.name.split('@').next().unwrap_or_default();
        let first = format!("{stem}@replaced-{}", moment::name(self.now_ms));
        let names =
            std::iter::once(first.clone()).chain((2..u32::MAX).map(|number| format!("{first}-{number}")));
        let name = names.into_iter().find(|name| self.volume_named(&old.project, name).is_none());
        self.touch_plan_of(old);
        self.put_volume(VolumeRecord {
            name: name.unwrap_or(first),
            generation: old.generation.saturating_add(1),
            created_at_ms: self.now_ms,
            labels: Default::default(),
            // An unfinished copy still needs its original.
            copy_of: old.copy_of.clone().filter(|_| !old.exists).or(old.exists.then_some(original)),
            snapshot: true,
            expires_at_ms: 0,
            former_ids: Vec::new(),
            ..old.clone()
        });
    }
}
