//! What the volumes of a VM require of its node and of other VMs, and how the VM gets them.

use std::collections::BTreeMap;

use blixard_api::application::{APP_LABEL, JOB_APP_LABEL};
use blixard_api::attachments::{Attachments, Mount};
use blixard_api::project::Usage;
use blixard_api::{VmId, VolumeId};

use crate::level::SIZES_LEVEL;
use crate::project::usage;
use crate::scheduler::{Explanation, Reason};
use crate::volume::apply::disk_usage;
use crate::{NodeId, Refusal, State, VmRecord, VolumeRecord, VolumeRefusal};

/// What the volumes of a new VM require.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountNeeds {
    /// The node of the volumes that have one.
    pub node: Option<NodeId>,
    /// The nodes that can serve its shares and shared volumes; empty if it has none.
    pub serving: Vec<NodeId>,
    /// Room in MiB for the volumes that do not have a node yet.
    pub disk_mib: u64,
    /// Volumes that do not have a node yet.
    unplaced: Vec<VolumeId>,
    /// Name and size in MiB of volumes that do not exist yet.
    missing: Vec<(String, u64)>,
}

impl MountNeeds {
    pub(crate) fn missing_mib(&self) -> u64 {
        self.missing.iter().fold(0, |sum, (_, size)| sum.saturating_add(*size))
    }
}

impl State {
    /// What the volumes of a VM require. Volumes that do not exist are created with the VM.
    ///
    /// # Errors
    /// [`Refusal::Volume`] if the VM cannot have these volumes.
    pub fn mount_needs(
        &self,
        vm: VmId,
        project: &str,
        attachments: &Attachments,
        default_mib: u64,
    ) -> Result<MountNeeds, Refusal> {
        let needs = self.locate_mounts(project, attachments, default_mib)?;
        self.check_serials(project, &attachments.mounts)?;
        self.check_free(vm, project, &attachments.mounts)?;
        Ok(needs)
    }

    /// Like [`Self::mount_needs`], whether or not other VMs use the volumes.
    pub(crate) fn locate_mounts(
        &self,
        project: &str,
        attachments: &Attachments,
        default_mib: u64,
    ) -> Result<MountNeeds, Refusal> {
        let mut needs = MountNeeds::default();
        let mut first: Option<(&VolumeRecord, NodeId)> = None;
        for mount in &attachments.disks() {
            let Some(volume) = self.volume_named(project, &mount.volume) else {
                let size_mib = mount.size_mib.unwrap_or(default_mib);
                needs.disk_mib = needs.disk_mib.saturating_add(size_mib);
                needs.missing.push((mount.volume.clone(), size_mib));
                continue;
            };
            if volume.snapshot {
                return Err(VolumeRefusal::IsSnapshot(volume.name.clone()).into());
            }
            self.check_not_staged(project, volume.id.untyped(), &volume.name)?;
            if volume.import && !volume.exists {
                return Err(VolumeRefusal::Importing(volume.name.clone()).into());
            }
            match (volume.node, first) {
                (None, _) => {
                    needs.disk_mib = needs.disk_mib.saturating_add(volume.size_mib);
                    needs.unplaced.push(volume.id);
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
        Ok(needs)
    }

    /// Checks whether a VM may start with these volumes: one VM writes to a disk, or several read it.
    pub(crate) fn check_free(&self, vm: VmId, project: &str, mounts: &[Mount]) -> Result<(), Refusal> {
        for mount in mounts.iter().filter(|mount| !self.is_shared(project, &mount.volume)) {
            let writes = |user: &VmRecord| {
                user.attachments.mounts.iter().any(|theirs| theirs.volume == mount.volume && theirs.writes())
            };
            let holder = self
                .users_of(project, &mount.volume)
                .find(|user| user.id != vm && user.holds_volumes() && (mount.writes() || writes(user)));
            if let Some(holder) = holder {
                let (volume, vm) = (mount.volume.clone(), holder.name.clone());
                return Err(VolumeRefusal::InUse { volume, vm }.into());
            }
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
        let needs = self.check_mounts_on(vm, node, usage(&vm.spec))?;
        if !waits {
            self.check_disk(node, needs.disk_mib, vm.spec.disk_mib)?;
        }
        Ok(needs)
    }

    /// Checks whether a stopped VM can have other volumes than `before`, beside what else it gets.
    pub(crate) fn check_other_mounts(&self, before: &VmRecord, vm: &VmRecord) -> Result<MountNeeds, Refusal> {
        let more = usage(&vm.largest()).minus(usage(&before.largest()));
        let needs = self.check_mounts_on(vm, vm.node, more)?;
        self.check_disk(vm.node, needs.disk_mib, more.disk_mib)?;
        Ok(needs)
    }

    /// What the volumes of a VM on this node require. `more` is what the VM adds to the use of its project.
    fn check_mounts_on(&self, vm: &VmRecord, node: NodeId, more: Usage) -> Result<MountNeeds, Refusal> {
        let needs = self.mount_needs(vm.id, &vm.project, &vm.attachments, vm.spec.disk_mib)?;
        if needs.node.is_some_and(|there| there != node) {
            let why = Explanation::words(Reason::Data, &vm.spec.placement);
            return Err(Refusal::NoRoom { node: self.node_name(node), why });
        }
        self.nodes_to_serve(&vm.project, &vm.attachments, Some(node))?;
        self.check_usage(&vm.project, more.plus(disk_usage(needs.missing_mib())))?;
        self.check_count(node, needs.missing.len().saturating_add(needs.unplaced.len()))?;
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

    /// Gives a VM its volumes: creates those that do not exist, and places those without a node.
    pub(crate) fn give_volumes(&mut self, vm: &VmRecord, needs: MountNeeds, now_ms: u64) {
        for id in needs.unplaced {
            if let Some(volume) = self.volumes.get(&id).cloned() {
                self.put_volume(VolumeRecord { node: Some(vm.node), ..volume.as_ref().clone() });
            }
        }
        let app = [APP_LABEL, JOB_APP_LABEL].into_iter().find_map(|label| vm.spec.labels.get(label));
        let owner: BTreeMap<_, _> = app.map(|app| (APP_LABEL.to_owned(), app.clone())).into_iter().collect();
        for (number, (name, size_mib)) in (0_u128..).zip(needs.missing) {
            let id = self.free_volume_id(number, now_ms);
            let is_sized = vm.attachments.mounts.iter().any(|it| it.volume == name && it.size_mib.is_some());
            self.put_volume(VolumeRecord {
                id,
                project: vm.project.clone(),
                name,
                size_mib,
                node: Some(vm.node),
                generation: 1,
                created_at_ms: now_ms,
                labels: owner.clone(),
                exists: false,
                problem: None,
                copy_of: None,
                root_image: None,
                snapshot: false,
                import: false,
                grows: !is_sized && self.feature_level() >= SIZES_LEVEL,
                removed_since: 0,
                shared: false,
            });
        }
    }
}
