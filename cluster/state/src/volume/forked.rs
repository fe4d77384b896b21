//! The volumes of forks. A compose service has its folders and anonymous volumes on named volumes, where
//! other VMs have them on their disk. So a fork gets copies of these, and they are deleted with its disk.

use std::sync::Arc;

use blixard_agent_api::SavedPlan;
use blixard_api::attachments::Mount;
use blixard_api::placement::OnNodeLoss;

use crate::volume::{Original, VOLUMES_MAX};
use crate::{Refusal, State, VmRecord, VolumeRecord, VolumeRefusal};

/// The name shows the owner, because a restored cluster learns the names of volumes and not their labels.
fn name_prefix(vm: &VmRecord) -> String {
    format!("fork-{}.", vm.id)
}

impl State {
    /// Has a fork that is about to start mount the copies in its snapshot. Returns the volumes to add for
    /// them. They take the room that the copies had.
    pub(crate) fn mount_saved_volumes(&self, vm: &mut VmRecord) -> Result<Vec<VolumeRecord>, Refusal> {
        let Some(fork) = vm.fork.as_mut().filter(|_| !vm.saved_volumes.is_empty()) else { return Ok(vec![]) };
        fork.with_volumes = true;
        let (snapshot, parent) = (fork.snapshot, fork.of);
        let parent = self.vms.get(&parent).map_or_else(|| parent.to_string(), |of| of.name.clone());
        self.check_count(vm.node, vm.saved_volumes.len())?;
        if self.volumes.len().saturating_add(vm.saved_volumes.len()) > VOLUMES_MAX {
            return Err(VolumeRefusal::TooMany(VOLUMES_MAX).into());
        }
        Arc::make_mut(&mut vm.spec).placement.on_node_loss = OnNodeLoss::Wait;
        let mut volumes = vec![];
        for (mount, saved) in std::mem::take(&mut vm.saved_volumes).into_iter().enumerate() {
            let name = format!("{}{mount}", name_prefix(vm));
            if self.volume_named(&vm.project, &name).is_some() {
                return Err(VolumeRefusal::NameTaken(name).into());
            }
            let mounts = saved.fork_mounts.into_iter().map(|it| Mount { volume: name.clone(), ..it });
            Arc::make_mut(&mut vm.attachments).mounts.extend(mounts);
            // With the id of the parent, a fork that has failed would prevent its removal.
            let original = Original {
                is_vm: true,
                saved: Some(SavedPlan { snapshot, mount }),
                ..Original::of(snapshot, &parent, None)
            };
            let id = self.id_with_serial_of(saved.id);
            volumes.push(VolumeRecord {
                created_at_ms: vm.created_at_ms,
                copy_of: Some(original),
                grows: self.volume(saved.id).is_none_or(|volume| volume.grows),
                ..self.empty_volume(id, &vm.project, name, saved.size_mib, (vm.node, None))
            });
        }
        Ok(volumes)
    }

    /// Deletes the volumes of a fork whose disk is deleted. One that something else needs stays.
    pub(crate) fn remove_forked_volumes(&mut self, vm: &VmRecord) {
        let prefix = name_prefix(vm);
        for mount in vm.attachments.mounts.iter().filter(|it| it.create_subpath) {
            let own = self.volume_named(&vm.project, &mount.volume).filter(|it| it.name.starts_with(&prefix));
            if let Some(id) = own.map(|volume| volume.id) {
                self.delete_volume(id, false, None).ok();
            }
        }
    }
}
