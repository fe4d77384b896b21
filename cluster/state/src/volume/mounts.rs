//! What the volumes of a VM require of its node and of other VMs, and how the VM gets them.

use std::collections::BTreeMap;

use blixard_api::application::{APP_LABEL, JOB_APP_LABEL};
use blixard_api::attachments::{Attachments, Mount};
use blixard_api::project::Usage;
use blixard_api::storage::named;
use blixard_api::vm::VmSpec;
use blixard_api::{ProjectStr, VmId, VolumeId};

use crate::project::usage;
use crate::scheduler::{Explanation, Reason};
use crate::storage::StorageRefusal;
use crate::volume::apply::disk_usage;
use crate::{NodeId, Refusal, State, VmRecord, VolumeRecord, VolumeRefusal};

/// What the volumes of a new VM require.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountNeeds {
    /// The node of the volumes that have one, and cannot leave it.
    pub node: Option<NodeId>,
    /// The nodes that can serve its shares and shared volumes, and have its storages; empty if it has none.
    pub serving: Vec<NodeId>,
    /// Room in MiB for the local volumes that do not have a node yet.
    pub disk_mib: u64,
    /// Its storages, in order.
    pub(crate) storages: Vec<String>,
    /// It has shares or shared volumes.
    pub(crate) needs_virtiofsd: bool,
    /// The other users of its volumes have taken nodes out of `serving`.
    pub(crate) is_narrowed: bool,
    /// Its own disk takes no room on its node.
    pub(crate) has_own_volume: bool,
    /// Volumes that do not have a node yet.
    unplaced: Vec<VolumeId>,
    /// Name, size in MiB and storage of volumes that do not exist yet.
    missing: Vec<(String, u64, Option<String>)>,
    /// Stored volumes that can follow it.
    following: Vec<VolumeId>,
}

impl MountNeeds {
    pub(crate) fn missing_mib(&self) -> u64 {
        self.missing.iter().fold(0, |sum, (_, size, _)| sum.saturating_add(*size))
    }

    fn add_room(&mut self, size_mib: u64, storage: Option<&str>) {
        self.disk_mib = self.disk_mib.saturating_add(if storage.is_some() { 0 } else { size_mib });
    }
}

impl State {
    /// What the volumes and the disk of a new VM require. Volumes that do not exist are created with the VM.
    ///
    /// # Errors
    /// [`Refusal::Volume`] or [`Refusal::Storage`] if the VM cannot have these volumes.
    pub fn vm_needs(
        &self,
        vm: VmId,
        project: &ProjectStr,
        spec: &VmSpec,
        attachments: &Attachments,
    ) -> Result<MountNeeds, Refusal> {
        let needs = self.locate_mounts(project, attachments, spec.disk_mib, spec.storage.as_deref())?;
        self.check_serials(project, &attachments.mounts)?;
        self.check_free(vm, project, &attachments.mounts)?;
        Ok(needs)
    }

    /// Like [`Self::vm_needs`], for a VM whose own disk is local and has `default_mib`.
    ///
    /// # Errors
    /// [`Refusal::Volume`] if the VM cannot have these volumes.
    pub fn mount_needs(
        &self,
        vm: VmId,
        project: &ProjectStr,
        attachments: &Attachments,
        default_mib: u64,
    ) -> Result<MountNeeds, Refusal> {
        self.vm_needs(vm, project, &VmSpec { disk_mib: default_mib, ..VmSpec::of_image("") }, attachments)
    }

    /// Like [`Self::vm_needs`], whether or not other VMs use the volumes. `of_vm` is the storage of the VM.
    pub(crate) fn locate_mounts(
        &self,
        project: &ProjectStr,
        attachments: &Attachments,
        default_mib: u64,
        of_vm: Option<&str>,
    ) -> Result<MountNeeds, Refusal> {
        let own = named(of_vm).filter(|_| attachments.mounts.iter().all(|mount| mount.path != "/"));
        let mut needs = MountNeeds { has_own_volume: own.is_some(), ..MountNeeds::default() };
        needs.storages.extend(own.map(str::to_owned));
        let mut first: Option<(&VolumeRecord, NodeId)> = None;
        for mount in &attachments.disks() {
            let Some(volume) = self.volume_named(project, &mount.volume) else {
                let size_mib = mount.size_mib.unwrap_or(default_mib);
                let storage = named(mount.storage.as_deref().or(of_vm));
                needs.add_room(size_mib, storage);
                needs.storages.extend(storage.map(str::to_owned));
                needs.missing.push((mount.volume.clone(), size_mib, storage.map(str::to_owned)));
                continue;
            };
            needs.storages.extend(volume.storage.clone());
            if volume.snapshot {
                return Err(VolumeRefusal::IsSnapshot(volume.name.clone()).into());
            }
            self.check_not_staged(project, volume.id.untyped(), &volume.name)?;
            if volume.import && !volume.exists {
                return Err(VolumeRefusal::Importing(volume.name.clone()).into());
            }
            match (volume.node, first) {
                (None, _) => {
                    needs.add_room(volume.size_mib, volume.storage.as_deref());
                    needs.unplaced.push(volume.id);
                }
                _ if volume.storage.is_some() && self.may_leave(volume, None).is_ok() => {
                    needs.following.push(volume.id);
                }
                (Some(node), Some((other, other_node))) if node != other_node => {
                    return Err(VolumeRefusal::Apart {
                        volume: other.name.clone(),
                        node: self.node_name(other_node),
                        other: volume.name.clone(),
                        other_node: self.node_name(node),
                    }
                    .into());
                }
                (Some(node), _) => first = Some((volume, node)),
            }
        }
        needs.node = first.map(|(_, node)| node);
        needs.serving = self.nodes_to_serve(project, attachments, needs.node)?;
        needs.needs_virtiofsd = !needs.serving.is_empty();
        self.limit_to_storages(&mut needs)?;
        Ok(needs)
    }

    /// Leaves in `serving` the nodes that have all storages.
    fn limit_to_storages(&self, needs: &mut MountNeeds) -> Result<(), StorageRefusal> {
        needs.storages.sort();
        needs.storages.dedup();
        for storage in &needs.storages {
            self.check_storage(Some(storage))?;
            needs.node.map_or(Ok(()), |node| self.check_access(node, Some(storage)))?;
        }
        if needs.storages.is_empty() {
            return Ok(());
        }
        if !needs.needs_virtiofsd {
            needs.serving = self.nodes().map(|node| node.id).collect();
        }
        needs.serving.retain(|node| self.node(*node).is_some_and(|it| it.has_storages(&needs.storages)));
        if needs.serving.is_empty() { Err(StorageRefusal::NoNode(needs.storages.clone())) } else { Ok(()) }
    }

    /// Checks whether a VM may start with these volumes: one VM writes to a disk, or several read it.
    pub(crate) fn check_free(&self, vm: VmId, project: &ProjectStr, mounts: &[Mount]) -> Result<(), Refusal> {
        for mount in mounts.iter().filter(|mount| !self.is_shared(project, &mount.volume)) {
            let volume = self.volume_named(project, &mount.volume);
            if let Some(volume) = volume {
                self.check_not_owned(volume, Some(vm))?;
                self.check_not_moving(volume)?;
            }
            // On another node the volume gets a new claim, which keeps the lost host from it.
            let is_fenced = |user: &VmRecord| {
                volume.is_some_and(|volume| volume.storage.is_some())
                    && self.is_abandoned(user)
                    && self.vm(vm).is_none_or(|vm| vm.node != user.node || vm.is_released())
            };
            let writes = |user: &VmRecord| {
                user.attachments.mounts.iter().any(|theirs| theirs.volume == mount.volume && theirs.writes())
            };
            let holder = self
                .users_of(project, &mount.volume)
                .filter(|user| user.id != vm && user.holds_volumes() && !is_fenced(user))
                .find(|user| mount.writes() || writes(user));
            if let Some(holder) = holder {
                let (volume, vm) = (mount.volume.clone(), holder.name.clone());
                return Err(VolumeRefusal::InUse { volume, vm }.into());
            }
            volume.map_or(Ok(()), |volume| self.check_standby_free(vm, volume))?;
        }
        Ok(())
    }

    /// Checks whether a new VM can have its volumes on this node.
    pub(crate) fn check_mounts(
        &self,
        vm: &VmRecord,
        node: NodeId,
        waits: bool,
    ) -> Result<MountNeeds, Refusal> {
        let needs = self.check_mounts_on(vm, node, usage(&vm.largest()))?;
        if !waits {
            self.check_disk(node, needs.disk_mib, vm.local_disk_mib())?;
        }
        Ok(needs)
    }

    /// Checks whether a stopped VM can have other volumes than `before`, beside what else it gets.
    pub(crate) fn check_other_mounts(&self, before: &VmRecord, vm: &VmRecord) -> Result<MountNeeds, Refusal> {
        let more = usage(&vm.largest()).minus(usage(&before.largest()));
        let needs = self.check_mounts_on(vm, vm.node, more.plus(disk_usage(self.own_disk_lacks(vm))))?;
        self.check_disk(vm.node, needs.disk_mib, more.disk_mib)?;
        Ok(needs)
    }

    /// What the volumes of a VM on this node require. `more` is what the VM adds to the use of its project.
    fn check_mounts_on(&self, vm: &VmRecord, node: NodeId, more: Usage) -> Result<MountNeeds, Refusal> {
        let needs = self.vm_needs(vm.id, &vm.project, &vm.spec, &vm.attachments)?;
        if needs.node.is_some_and(|there| there != node) {
            let why = Explanation::words(Reason::Data, &vm.spec.placement);
            return Err(Refusal::NoRoom { node: self.node_name(node), why });
        }
        self.nodes_to_serve(&vm.project, &vm.attachments, Some(node))?;
        self.check_usage(&vm.project, more.plus(disk_usage(needs.missing_mib())))?;
        needs.storages.iter().try_for_each(|storage| self.check_access(node, Some(storage)))?;
        let coming =
            needs.following.iter().filter_map(|id| self.volume(*id)).filter(|it| it.node != Some(node));
        let new = needs.missing.len().saturating_add(needs.unplaced.len());
        self.check_count(node, coming.map(|it| self.count_with_copies(it)).fold(new, usize::saturating_add))?;
        Ok(needs)
    }

    /// The id for a volume that the present command creates. `number` counts these volumes.
    pub(super) fn free_volume_id(&self, number: u128, now_ms: u64) -> VolumeId {
        // The highest bit keeps these ids apart from those of snapshots of memory.
        let random = (1 << 79) | (u128::from(self.revision) << 8) | number;
        // A user may have guessed it for something else.
        let is_free = |id: &VolumeId| !self.has_disk_id(id.untyped());
        let mut ids = (random..).map(|random| VolumeId::from_parts(now_ms, random));
        ids.find(is_free).unwrap_or(VolumeId::from_parts(now_ms, random))
    }

    /// Gives a VM its volumes: creates those that do not exist, and brings the others to its node.
    pub(crate) fn give_volumes(&mut self, vm: &VmRecord, needs: MountNeeds, now_ms: u64) {
        for id in needs.unplaced {
            if let Some(volume) = self.volumes.get(&id).cloned() {
                self.put_volume(VolumeRecord { node: Some(vm.node), ..volume.as_ref().clone() });
            }
        }
        for id in needs.following {
            if let Some(volume) = self.volumes.get(&id).cloned() {
                self.hand_over(&volume, vm.node, None);
            }
        }
        // A user has found a use for the disk of a removed VM.
        for mount in &vm.attachments.mounts {
            if let Some(kept) =
                self.volume_named(&vm.project, &mount.volume).filter(|it| it.expires_at_ms > 0)
            {
                self.put_volume(VolumeRecord { expires_at_ms: 0, ..VolumeRecord::clone(kept) });
            }
        }
        let app = [APP_LABEL, JOB_APP_LABEL].into_iter().find_map(|label| vm.spec.labels.get(label));
        let owner: BTreeMap<_, _> = app.map(|app| (APP_LABEL.to_owned(), app.clone())).into_iter().collect();
        for (number, (name, size_mib, storage)) in (0_u128..).zip(needs.missing) {
            let id = self.free_volume_id(number, now_ms);
            let is_sized = vm.attachments.mounts.iter().any(|it| it.volume == name && it.size_mib.is_some());
            let is_own = vm.own_volume().is_some_and(|own| own == name);
            let grows = if is_own { vm.spec.disk_grows() } else { !is_sized };
            self.put_volume(VolumeRecord {
                created_at_ms: now_ms,
                // What removes the volumes of an application must leave the disks of its VMs alone.
                labels: if is_own { BTreeMap::new() } else { owner.clone() },
                grows,
                ..self.empty_volume(id, &vm.project, name, size_mib, (vm.node, storage.as_deref()))
            });
        }
        if vm.has_own_volume {
            self.note_root_image(vm);
        }
    }
}
