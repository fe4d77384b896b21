//! Volumes on storages outlive the hosts of their cluster. An import takes them over only on request, because
//! that shuts out the old hosts, which may still run.

use std::sync::Arc;

use blixard_api::restore::Difference;
use blixard_api::{ProjectStr, VmId, VolumeId};

use super::Imported;
use crate::recovery::{difference, program};
use crate::volume::apply::disk_usage;
use crate::volume::{Original, VOLUMES_MAX};
use crate::{Refusal, State, VolumeRecord, VolumeRefusal};

/// The name of an adopted image as a snapshot of the disk that was restored in its place.
const SNAPSHOT: &str = "before-restore";

impl State {
    /// Whether the image of a volume of this imported state may be in a pool of the cluster `new`.
    pub(super) fn survives(&self, volume: &VolumeRecord, new: &State) -> bool {
        let storage = volume.storage.as_ref().and_then(|name| self.storage(name));
        storage.is_some_and(|old| new.storage(&old.name).is_none_or(|it| it.pool == old.pool))
            && volume.exists
            && volume.removed_since == 0
            && !volume.is_move
            && !self.is_staged(&volume.project, volume.id.untyped())
    }

    /// The volumes of this imported state whose images may be in a pool of the cluster `new`.
    pub fn surviving<'a>(&'a self, new: &'a State) -> impl Iterator<Item = &'a Arc<VolumeRecord>> {
        self.volumes.values().filter(move |volume| self.survives(volume, new))
    }

    /// Whether the import in this cluster takes over surviving volumes.
    pub fn adopts_volumes(&self) -> bool {
        self.import().is_some_and(|import| import.choices.adopts)
    }

    /// The records with which `new` adopts the surviving volumes of this state. Own disks and snapshots wait
    /// until the VMs are back, because those get new ids.
    pub fn adoptions(&self, new: &State, are_vms_back: bool) -> Vec<Imported> {
        let missing = self.surviving(new).filter(|it| new.adopts_volumes() && new.volume(it.id).is_none());
        let due = missing.filter(|it| are_vms_back || !(it.snapshot || self.owner_of_disk(it).is_some()));
        due.map(|volume| Imported::Adopted(Box::new(self.as_adopted(volume, new)))).collect()
    }

    /// What has the name of a VM or volume of this state in `new`.
    fn successor(&self, project: &ProjectStr, id: VmId, new: &State) -> Option<Original> {
        if let Some(vm) = self.vm(id) {
            let now = new.vm_named(project, &vm.name)?;
            return Some(Original { is_vm: true, ..Original::of(now.id, &now.name, None) });
        }
        let now = new.volume_named(project, &self.volume(VolumeId::from_untyped(id))?.name)?;
        Some(Original::of(now.id.untyped(), &now.name, None))
    }

    fn as_adopted(&self, volume: &VolumeRecord, new: &State) -> VolumeRecord {
        let project = &volume.project;
        let root_image = self.image_below_volume(volume);
        let mut adopted = VolumeRecord { root_image, problem: None, ..volume.clone() };
        let holder = self.owner_of_disk(volume).map_or(volume.id.untyped(), |vm| vm.id);
        if volume.snapshot {
            let now = volume.copy_of.as_ref().and_then(|of| self.successor(project, of.id, new));
            adopted.copy_of = now.or(adopted.copy_of);
        } else if let Some(now) = self.successor(project, holder, new) {
            adopted.name = format!("{}@{SNAPSHOT}", now.name);
            (adopted.snapshot, adopted.copy_of, adopted.expires_at_ms) = (true, Some(now), 0);
            adopted.labels.clear();
            // An earlier restore may have left this name, and a volume may be named like a VM.
            let is_vm = adopted.copy_of.as_ref().is_some_and(|of| of.is_vm);
            let has_namesake = is_vm
                && adopted.copy_of.as_ref().is_some_and(|of| self.volume_named(project, &of.name).is_some());
            if has_namesake
                || [self, new].iter().any(|state| state.volume_named(project, &adopted.name).is_some())
            {
                adopted.name = format!("{}-{}", adopted.name, volume.id);
            }
        }
        adopted
    }

    /// Adds a volume whose image exists.
    pub(super) fn adopt_stored(&mut self, volume: &VolumeRecord) -> Result<(), Refusal> {
        if self.has_disk_id(volume.id.untyped()) || self.volume_named(&volume.project, &volume.name).is_some()
        {
            return Err(VolumeRefusal::NameTaken(volume.name.clone()).into());
        }
        if self.volumes.len() >= VOLUMES_MAX {
            return Err(VolumeRefusal::TooMany(VOLUMES_MAX).into());
        }
        let node = self.node_for_storage(volume.storage_name())?;
        let adopted =
            VolumeRecord { node: Some(node), claim: self.claim_after(volume.claim), ..volume.clone() };
        self.check_node_for(&adopted, node)?;
        self.check_usage(&volume.project, disk_usage(volume.size_mib))?;
        self.touch_plan(node);
        self.put_volume(adopted);
        Ok(())
    }

    /// Says where the newest data of the surviving disks is, unless they have it in `new`.
    pub(super) fn surviving_differences(&self, new: &State) -> Vec<Difference> {
        let disks = self.surviving(new).filter(|volume| !volume.snapshot);
        disks.filter_map(|volume| self.surviving_difference(volume, new)).collect()
    }

    fn surviving_difference(&self, volume: &VolumeRecord, new: &State) -> Option<Difference> {
        let (project, owner) = (Some(volume.project.borrowed()), self.owner_of_disk(volume));
        let named = owner.map_or(("volume", project, volume.name.as_str()), |vm| ("vm", project, &vm.name));
        let (blixard, name) = (program(project), named.2);
        let (found, step) = match (new.volume(volume.id), owner) {
            (None, _) => {
                let pool = &self.storage(volume.storage_name())?.pool.name;
                let image = format!("{pool}/blixard.{}.{}", volume.project, volume.id);
                let step = if new.adopts_volumes() {
                    "check blixard storage ls and the quota, and repeat the restore of the cluster"
                } else {
                    "if the old hosts are off for good, repeat the restore of the cluster with --adopt-volumes"
                };
                (format!("its image {image} was not adopted, and may have newer data"), step.to_owned())
            }
            (Some(now), _) if now.snapshot => {
                let found = format!("it has the data of its backup, and its newest data is in {}", now.name);
                let step = match owner {
                    Some(_) => format!(
                        "{blixard} restore --disk-only --stop {name} {}; {blixard} start {name}",
                        now.name
                    ),
                    None => format!("stop its VMs, then: {blixard} volume restore {name} {}", now.name),
                };
                (found, step)
            }
            (Some(now), Some(_)) => {
                let step = format!("{blixard} run --name {name} -v {}:/ IMAGE", now.name);
                (format!("its disk is the volume {}", now.name), step)
            }
            (Some(_), None) => return None,
        };
        Some(difference(named, &found, &step, None))
    }
}
