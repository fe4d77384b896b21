//! Named volumes in snapshots with memory.
//!
//! The agent copies all volumes of a VM into the snapshot, also read-only ones: another VM may change them
//! later, and the guest has their content in its caches. The copies are not volumes of their own. They count
//! as disk of the snapshot, and are removed with it.
//!
//! Restoring replaces each volume with a new one, in the command that has the VM continue. The VM holds the
//! new volumes until its guest has run, so nothing changes them before that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::SavedPlan;
use blixard_agent_api::plan::SERIAL_BITS;
use blixard_api::attachments::Mount;
use blixard_api::{ProjectStr, VmId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::project::usage;
use crate::volume::Original;
use crate::volume::apply::disk_usage;
use crate::{Refusal, State, VmRecord, VolumeRecord, VolumeRefusal};

/// A named volume of which a snapshot has a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedVolume {
    /// How the VM mounted it.
    pub mount: Mount,
    /// Its identity at that time.
    pub id: VolumeId,
    /// Its size at that time, in MiB.
    pub size_mib: u64,
    /// Its mounts, if forks get a copy of it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fork_mounts: Vec<Mount>,
}

impl VmRecord {
    /// Size in MiB of the copies of named volumes that it has as a snapshot.
    pub(crate) fn saved_mib(&self) -> u64 {
        self.saved_volumes.iter().fold(0, |sum, saved| sum.saturating_add(saved.size_mib))
    }
}

/// A mount as users write it.
fn as_written(mount: &Mount) -> String {
    format!("{}:{}{}", mount.volume, mount.path, if mount.read_only { ":ro" } else { "" })
}

impl State {
    /// The volumes that a fork of this VM saves, in the order of its mounts.
    pub(crate) fn volumes_to_save(
        &self,
        of: &VmRecord,
        suspended: bool,
    ) -> Result<Vec<SavedVolume>, Refusal> {
        let mounts = &of.attachments.mounts;
        let is_own = mounts.iter().all(|mount| mount.create_subpath);
        let may_save = suspended || is_own;
        let mut saved = of.saved_volumes.clone();
        for mount in &of.attachments.disks() {
            let volume = self.volume_named(&of.project, &mount.volume).filter(|_| may_save);
            let volume = volume.ok_or_else(|| VolumeRefusal::Fork(of.name.clone()))?;
            let fork_mounts =
                mounts.iter().filter(|it| is_own && it.volume == mount.volume).cloned().collect();
            saved.push(SavedVolume {
                mount: mount.clone(),
                id: volume.id,
                size_mib: volume.size_mib,
                fork_mounts,
            });
        }
        Ok(saved)
    }

    /// Checks whether quota and node have room for a new snapshot with its copies of volumes.
    pub(crate) fn has_room_to_save(&self, snapshot: &VmRecord) -> Result<(), Refusal> {
        if snapshot.saved_volumes.is_empty() {
            return Ok(());
        }
        self.check_usage(&snapshot.project, usage(&snapshot.largest()))?;
        self.check_disk(snapshot.node, snapshot.saved_mib(), snapshot.spec.disk_mib)
    }

    /// Checks that a VM to be started or forked is not a snapshot that only its parent can use.
    pub(crate) fn check_saved_volumes(&self, vm: &VmRecord) -> Result<(), Refusal> {
        if vm.saved_volumes.iter().all(|saved| !saved.fork_mounts.is_empty()) {
            return Ok(());
        }
        let parent = vm.fork.and_then(|fork| self.vms.get(&fork.of)).map(|parent| parent.name.clone());
        Err(VolumeRefusal::OnlyRestored { snapshot: vm.name.clone(), vm: parent }.into())
    }

    /// Checks that a guest can tell these volumes apart. A volume that was replaced and is recovered from its
    /// kept disk has the same serial number as the new one.
    pub(crate) fn check_serials(&self, project: &ProjectStr, mounts: &[Mount]) -> Result<(), Refusal> {
        let mut seen = BTreeMap::new();
        for volume in mounts.iter().filter_map(|mount| self.volume_named(project, &mount.volume)) {
            let first = seen.entry(volume.id.to_u128() & SERIAL_BITS).or_insert(volume);
            if first.id != volume.id {
                let (volume, other) = (first.name.clone(), volume.name.clone());
                return Err(VolumeRefusal::SameSerial { volume, other }.into());
            }
        }
        Ok(())
    }

    /// Replaces the volumes of a VM with those of the suspended fork `from`. The VM changes from `before` to
    /// `vm` in the same command. A refusal changes nothing.
    pub(crate) fn restore_volumes(
        &mut self,
        before: &VmRecord,
        vm: &VmRecord,
        from: &VmRecord,
        snapshot: VmId,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let then: BTreeSet<String> =
            from.saved_volumes.iter().map(|saved| as_written(&saved.mount)).collect();
        let now: BTreeSet<String> = vm.attachments.disks().iter().map(as_written).collect();
        if now != then {
            let (vm, snapshot) = (vm.name.clone(), from.name.clone());
            return Err(
                VolumeRefusal::OtherMounts { vm, snapshot, mounts: then.into_iter().collect() }.into()
            );
        }
        let mut replaced = Vec::new();
        let mut more = usage(&vm.largest()).minus(usage(&before.largest()));
        let mut total_mib = 0_u64;
        for (mount, saved) in from.saved_volumes.iter().enumerate() {
            let old = self.replaceable_for(vm, &saved.mount.volume)?;
            let original = Original {
                is_vm: true,
                saved: Some(SavedPlan { snapshot, mount }),
                ..Original::of(from.id, &from.name, None)
            };
            let new = VolumeRecord {
                id: self.id_with_serial_of(saved.id),
                size_mib: saved.size_mib.max(old.size_mib),
                generation: 1,
                created_at_ms: now_ms,
                exists: false,
                problem: None,
                copy_of: Some(original),
                import: false,
                ..old.as_ref().clone()
            };
            more = more.plus(disk_usage(new.size_mib.saturating_sub(old.size_mib)));
            total_mib = total_mib.saturating_add(new.size_mib);
            replaced.push((old, new));
        }
        self.check_usage(&vm.project, more)?;
        self.check_disk(vm.node, total_mib, 0)?;
        for (old, new) in replaced {
            self.set_aside(&old, new.id);
            self.put_volume(new);
        }
        Ok(())
    }

    /// The volume with this name, if no other VM uses it and no copy of it is under way.
    fn replaceable_for(&self, vm: &VmRecord, name: &str) -> Result<Arc<VolumeRecord>, VolumeRefusal> {
        let old =
            self.volume_named(&vm.project, name).ok_or_else(|| VolumeRefusal::Unknown(name.to_owned()))?;
        if let Some(user) =
            self.users_of(&vm.project, name).find(|user| user.id != vm.id && user.holds_volumes())
        {
            return Err(VolumeRefusal::Shared { volume: name.to_owned(), vm: user.name.clone() });
        }
        self.check_not_copied(old)?;
        Ok(Arc::clone(old))
    }

    /// A new id that gives a disk the same serial number as this one. No earlier volume may have had it,
    /// because the agent would return that one from its kept disks. So the other bits count revisions, and
    /// the highest bit keeps it apart from ids that begin with a time.
    pub(super) fn id_with_serial_of(&self, id: VolumeId) -> VolumeId {
        // Only the lowest 27 bits fit, and those of the revision repeat after a recovery from a backup. A
        // recovered cluster has another time of creation.
        let created_at_ms = self.cluster.one().map_or(0, |cluster| cluster.created_at_ms);
        let first = self.revision.wrapping_add(created_at_ms);
        let with = |number: u64| {
            VolumeId::from_u128(
                (1 << 127) | (u128::from(number) << SERIAL_BITS.count_ones()) | (id.to_u128() & SERIAL_BITS),
            )
        };
        // A user may have guessed it for something else.
        let is_free = |id: &VolumeId| !self.has_disk_id(id.untyped());
        (first..u64::MAX).map(with).find(is_free).unwrap_or(with(first))
    }
}

#[cfg(test)]
#[path = "saved_test.rs"]
mod tests;
