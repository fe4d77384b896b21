//! The table of named volumes and its indexes. Only this file changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::project::Usage;
use blixard_api::{ProjectName, ProjectStr, VmId, VolumeId};

use super::apply::{disk_usage, plan_bytes};
use crate::table::{Table, private_table};
use crate::{NodeId, State, VmRecord, VolumeRecord, list_version, scheduling};

/// All named volumes.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Volumes {
    table: Table<VolumeRecord>,
    /// Volumes that are not deleted, by project and name.
    names: BTreeMap<ProjectName, BTreeMap<String, VolumeId>>,
    /// VMs that mount a volume, by its project and name.
    users: BTreeMap<(ProjectName, String), BTreeSet<VmId>>,
    /// Volumes by node, also deleted ones.
    by_node: BTreeMap<NodeId, BTreeSet<VolumeId>>,
    /// Unfinished copies by [`VolumeRecord::awaited_source`].
    copies: BTreeSet<(VmId, VolumeId)>,
    /// Snapshots by the id of their original.
    snapshots: BTreeSet<(VmId, VolumeId)>,
    /// Volumes that are not deleted, by [`VolumeRecord::expires_at_ms`].
    expiring: BTreeSet<(u64, VolumeId)>,
}

private_table!(Volumes, VolumeRecord);

impl Volumes {
    fn add(&mut self, volume: &VolumeRecord) {
        self.copies.extend(volume.awaited_source().map(|source| (source, volume.id)));
        self.snapshots.extend(volume.snapshot_of().map(|original| (original, volume.id)));
        if volume.is_listed() {
            self.expiring.extend((volume.expires_at_ms > 0).then_some((volume.expires_at_ms, volume.id)));
            self.names.entry(volume.project.clone()).or_default().insert(volume.name.clone(), volume.id);
        }
        if let Some(node) = volume.node {
            self.by_node.entry(node).or_default().insert(volume.id);
        }
    }

    fn remove(&mut self, volume: &VolumeRecord) {
        if let Some(source) = volume.awaited_source() {
            self.copies.remove(&(source, volume.id));
        }
        if let Some(original) = volume.snapshot_of() {
            self.snapshots.remove(&(original, volume.id));
        }
        self.expiring.remove(&(volume.expires_at_ms, volume.id));
        if volume.is_listed()
            && let Some(names) = self.names.get_mut(&volume.project)
        {
            names.remove(&volume.name);
            if names.is_empty() {
                self.names.remove(&volume.project);
            }
        }
        if let Some(node) = volume.node
            && let Some(ids) = self.by_node.get_mut(&node)
        {
            ids.remove(&volume.id);
            if ids.is_empty() {
                self.by_node.remove(&node);
            }
        }
    }

    pub(crate) fn add_user(&mut self, vm: &VmRecord) {
        for mount in &vm.attachments.mounts {
            self.users.entry((vm.project.clone(), mount.volume.clone())).or_default().insert(vm.id);
        }
    }

    pub(crate) fn remove_user(&mut self, vm: &VmRecord) {
        for mount in &vm.attachments.mounts {
            let key = (vm.project.clone(), mount.volume.clone());
            if let Some(users) = self.users.get_mut(&key) {
                users.remove(&vm.id);
                if users.is_empty() {
                    self.users.remove(&key);
                }
            }
        }
    }
}

impl State {
    /// All volumes in order of id, also deleted ones.
    pub fn volumes(&self) -> impl Iterator<Item = &Arc<VolumeRecord>> {
        self.volumes.values()
    }

    /// A named volume. It may be deleted already and wait for its node.
    pub fn volume(&self, id: VolumeId) -> Option<&Arc<VolumeRecord>> {
        self.volumes.get(&id)
    }

    /// Whether a volume or a VM has this id. An agent keeps the disks of both under their ids.
    pub fn has_disk_id(&self, id: VmId) -> bool {
        self.vms.contains_key(&id) || self.volumes.contains_key(&VolumeId::from_untyped(id))
    }

    /// A volume by project and name.
    pub fn volume_named(&self, project: &ProjectStr, name: &str) -> Option<&Arc<VolumeRecord>> {
        self.volumes.get(self.volumes.names.get(project)?.get(name)?)
    }

    /// Volumes of a project in order of name, beginning after `after`.
    pub fn volumes_of<'a>(
        &'a self,
        project: &ProjectStr,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<VolumeRecord>> + use<'a> {
        use std::ops::Bound;
        let begin = after.map_or(Bound::Unbounded, |name| Bound::Excluded(name.to_owned()));
        let names = self.volumes.names.get(project);
        names
            .into_iter()
            .flat_map(move |names| names.range((begin.clone(), Bound::Unbounded)))
            .filter_map(|(_, id)| self.volumes.get(id))
    }

    /// Volumes of a node, also deleted ones, in order of id.
    pub fn volumes_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<VolumeRecord>> {
        let ids = self.volumes.by_node.get(&node);
        ids.into_iter().flatten().filter_map(|id| self.volumes.get(id))
    }

    /// How many volumes a node has, also deleted ones.
    pub(crate) fn volume_count_on(&self, node: NodeId) -> usize {
        self.volumes.by_node.get(&node).map_or(0, BTreeSet::len)
    }

    /// The volumes with a [`VolumeRecord::expires_at_ms`].
    pub(crate) fn expiring_volumes(&self) -> impl Iterator<Item = &Arc<VolumeRecord>> {
        self.volumes.expiring.iter().filter_map(|(_, id)| self.volume(*id))
    }

    /// The copies of a volume, or of the disk of a VM, that do not exist yet.
    pub(crate) fn unfinished_copies(&self, of: VmId) -> impl Iterator<Item = &Arc<VolumeRecord>> {
        let all = (of, VolumeId::from_u128(0))..=(of, VolumeId::from_u128(u128::MAX));
        self.volumes.copies.range(all).filter_map(|(_, id)| self.volumes.get(id))
    }

    /// The snapshots of a volume or of the disk of a VM, also deleted ones.
    pub(crate) fn snapshots_of(&self, of: VmId) -> impl Iterator<Item = &Arc<VolumeRecord>> {
        let all = (of, VolumeId::from_u128(0))..=(of, VolumeId::from_u128(u128::MAX));
        self.volumes.snapshots.range(all).filter_map(|(_, id)| self.volumes.get(id))
    }

    /// VMs that mount the volume with this name, in order of id.
    pub fn users_of<'a>(
        &'a self,
        project: &ProjectStr,
        volume: &str,
    ) -> impl Iterator<Item = &'a Arc<VmRecord>> + use<'a> {
        let ids = self.volumes.users.get(&(project.to_owned(), volume.to_owned()));
        ids.into_iter().flatten().filter_map(|id| self.vms.get(id))
    }

    /// The version of the named volumes of a project.
    pub(crate) fn volumes_version(&self, project: &ProjectStr) -> u64 {
        list_version::hash(
            self.volumes_of(project, None)
                .map(|volume| (list_version::id_key(volume.id.untyped()), volume.generation)),
        )
    }

    /// The version of a volume; 0 once it is deleted.
    pub(crate) fn volume_version(&self, id: VolumeId) -> u64 {
        let volume = self.volumes.get(&id).filter(|volume| volume.removed_since == 0);
        volume.map_or(0, |volume| volume.generation)
    }
}

impl State {
    pub(crate) fn put_volume(&mut self, volume: VolumeRecord) -> Arc<VolumeRecord> {
        if let Some(before) = self.volumes.get(&volume.id).cloned() {
            self.unindex_volume(&before);
        }
        self.index_volume(&volume);
        if let Some((node, placed)) = scheduling::placed_volume(&volume) {
            self.view.put(node, placed);
        }
        self.note_standby_volume(&volume);
        self.volumes.table.put(volume)
    }

    /// Changes any fields of a volume, if it exists. The caller changes the plan.
    pub(crate) fn rewrite_volume(&mut self, id: VolumeId, edit: impl FnOnce(&mut VolumeRecord)) {
        if let Some(mut volume) = self.volumes.get(&id).map(|volume| VolumeRecord::clone(volume)) {
            edit(&mut volume);
            self.put_volume(volume);
        }
    }

    pub(crate) fn forget_volume(&mut self, volume: &VolumeRecord) {
        self.unindex_volume(volume);
        self.note_standby_volume(volume);
        self.volumes.table.remove(&volume.id);
        self.touch_plan_of(volume);
    }

    pub(super) fn index_volume(&mut self, volume: &VolumeRecord) {
        self.volumes.add(volume);
        self.count_use(&volume.project, disk_usage(volume.quota_mib()), Usage::plus);
        if let Some(node) = volume.node {
            self.plan_bytes.add(node, plan_bytes(volume));
        }
    }

    fn unindex_volume(&mut self, volume: &VolumeRecord) {
        self.volumes.remove(volume);
        self.count_use(&volume.project, disk_usage(volume.quota_mib()), Usage::minus);
        let Some(node) = volume.node else { return };
        self.view.take(node, volume.id.untyped());
        self.plan_bytes.subtract(node, plan_bytes(volume));
    }
}
