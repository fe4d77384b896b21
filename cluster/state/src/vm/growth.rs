//! Enlarges disks and volumes without a stated size when a guest says that they are getting full.
//!
//! The guest may lie, so a large disk grows only if the host stores enough for it. Each step adds a share of
//! the size, and a refusal is recorded once for each size, so a disk causes a bounded number of log entries.

use std::sync::Arc;

use blixard_api::vm::Desired;
use blixard_api::{VmId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::{Outcome, State, VmRecord, VolumeRecord};

/// Largest disk or volume in MiB.
pub const DISK_MIB_MAX: u64 = 16 << 20;
/// Smallest step in MiB. ext4 leaves a few blocks after its last full group unused.
const STEP_MIB_MIN: u64 = 16;
/// A step also adds at least this fraction of the size.
const STEP_FRACTION: u64 = 16;
/// Free space of the host in MiB that growth does not count on.
const HOST_RESERVE_MIB: u64 = 1024;
/// A disk may be so many times as large as what the host stores for it. Files of one block use up the inodes
/// when they fill a fifth of the disk.
const SIZE_PER_STORED: u64 = 5;
/// So many MiB need no proof. The host does not see what a guest has only allocated or cached.
const TRUSTED_MIB: u64 = 4096;
/// This fraction of the host's free space needs none either, if that is more.
const TRUSTED_FRACTION: u64 = 64;

/// A disk that is getting full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filling {
    /// The volume, or the VM for its own disk.
    pub disk: VmId,
    /// The capacity of its file system in MiB, as the guest reports it.
    pub capacity_mib: u32,
    /// The space in MiB that it takes on the host, if the agent could measure that.
    pub stored_mib: Option<u64>,
    /// Free space of the host in MiB.
    pub free_mib: u64,
}

/// What the cluster last did about a disk that was getting full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Growth {
    /// The size afterwards, in MiB.
    pub size_mib: u64,
    /// Whether it has grown.
    pub verdict: Verdict,
}

/// Whether a disk has grown, or why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// It has grown after a report of this capacity.
    Grown(u32),
    /// The quota of the project is used up.
    OverQuota,
    /// The node has no room.
    NoRoom,
    /// The host stores too little for a full disk of this size.
    Unconfirmed,
}

impl State {
    /// The disks of a VM that grow: its own, and the volumes to which it writes.
    pub(crate) fn growing(&self, vm: &VmRecord) -> Vec<VmId> {
        let written = vm.attachments.mounts.iter().filter(|mount| mount.writes());
        let volumes = written.filter_map(|mount| self.volume_named(&vm.project, &mount.volume));
        let mut disks: Vec<VmId> =
            volumes.filter(|it| it.grows && !it.snapshot).map(|it| it.id.untyped()).collect();
        disks.extend((vm.spec.disk_grows() && vm.root_volume().is_none()).then_some(vm.id));
        disks.sort();
        disks.dedup();
        disks
    }

    /// What follows from a report. `None` if it changes nothing.
    pub fn growth(&self, vm: &VmRecord, filling: Filling) -> Option<Growth> {
        let Filling { disk, capacity_mib, stored_mib, free_mib } = filling;
        if vm.desired == Desired::Gone || vm.halted_since() > 0 || !self.growing(vm).contains(&disk) {
            return None;
        }
        if self.moving(vm.id).is_some() {
            return None;
        }
        let volume = self.volume(VolumeId::from_untyped(disk));
        if volume.is_some_and(|it| it.node != Some(vm.node) || self.check_not_moving(it).is_err()) {
            return None;
        }
        let size_mib = volume.map_or(vm.spec.disk_mib, |it| it.size_mib);
        let storage = volume.and_then(|it| self.storage(it.storage.as_ref()?));
        let free_mib = storage.map_or(Some(free_mib), |it| Some(it.space?.free_bytes >> 20))?;
        // Ceph cannot tell cheaply what it stores for an image. The empty part of an image costs nothing.
        let stored_mib = stored_mib.or(storage.map(|_| size_mib));
        let last =
            vm.upkeep.growth.get(&disk).filter(|last| last.size_mib == size_mib).map(|last| last.verdict);
        // The guest repeats its report until its file system has the new size.
        if last == Some(Verdict::Grown(capacity_mib)) || u64::from(capacity_mib) * 2 <= size_mib {
            return None;
        }
        let room_mib =
            (free_mib.saturating_sub(HOST_RESERVE_MIB) / 2).min(DISK_MIB_MAX.saturating_sub(size_mib));
        let unproven_mib = size_mib.saturating_sub(TRUSTED_MIB.max(free_mib / TRUSTED_FRACTION));
        let is_confirmed = unproven_mib == 0 || unproven_mib <= stored_mib?.saturating_mul(SIZE_PER_STORED);
        let obstacle = |more: u64| {
            if !is_confirmed {
                return Some(Verdict::Unconfirmed);
            }
            if self.check_usage(&vm.project, self.growth_usage(disk, more)).is_err() {
                return Some(Verdict::OverQuota);
            }
            // As much room as a step takes stays for other VMs.
            let is_full = storage.is_none() && self.check_disk(vm.node, more, more).is_err();
            (more > room_mib || is_full).then_some(Verdict::NoRoom)
        };
        let mut more = (size_mib / STEP_FRACTION).max(STEP_MIB_MIN);
        if let Some(verdict) = obstacle(more) {
            return matches!(last, None | Some(Verdict::Grown(_))).then_some(Growth { size_mib, verdict });
        }
        // A binary search for the largest step, which at most doubles the size.
        let mut most = size_mib;
        while more < most {
            let middle = (more + most).div_ceil(2);
            if obstacle(middle).is_none() { more = middle } else { most = middle - 1 }
        }
        Some(Growth { size_mib: size_mib + more, verdict: Verdict::Grown(capacity_mib) })
    }

    /// Generations stay, because they count the changes of users, whose conditions must not fail for this.
    pub(crate) fn grow_disk(&mut self, mut vm: VmRecord, filling: Filling) -> Outcome {
        let Some(growth) = self.growth(&vm, filling) else { return Self::unchanged(vm) };
        self.unindex(&vm);
        let volume = self.volume(VolumeId::from_untyped(filling.disk)).cloned();
        if let Some(volume) = &volume {
            self.put_volume(VolumeRecord { size_mib: growth.size_mib, ..VolumeRecord::clone(volume) });
        }
        if volume.is_none_or(|volume| self.owner_of_disk(&volume).is_some()) {
            Arc::make_mut(&mut vm.spec).disk_mib = growth.size_mib;
            vm.running.iter_mut().for_each(|running| running.spec.disk_mib = growth.size_mib);
        }
        let growing = self.growing(&vm);
        vm.upkeep.growth.retain(|disk, _| growing.contains(disk));
        vm.upkeep.growth.insert(filling.disk, growth);
        self.index(&vm);
        self.touch_plan(vm.node);
        self.changed_vm(vm)
    }

    /// Lets the disks grow that do so in the stored plan of a host.
    pub(crate) fn adopt_growing(&mut self, vm: &mut VmRecord, growing: &[VmId]) {
        if growing.contains(&vm.id) && !vm.spec.disk_grows() {
            let spec = Arc::make_mut(&mut vm.spec);
            spec.default_sizes.disk_mib = Some(spec.disk_mib);
            vm.running.iter_mut().for_each(|running| running.spec.default_sizes = spec.default_sizes);
        }
        for id in growing.iter().map(|id| VolumeId::from_untyped(*id)) {
            if self.volume(id).is_some_and(|it| !it.grows && it.project == vm.project) {
                self.rewrite_volume(id, |volume| volume.grows = true);
            }
        }
    }

    /// Action and reason of the event for the last growth of a disk.
    pub(crate) fn growth_event(&self, vm: &VmRecord, disk: VmId) -> Option<(&'static str, String)> {
        let Growth { size_mib, verdict } = *vm.upkeep.growth.get(&disk)?;
        let volume = self.volume(VolumeId::from_untyped(disk));
        let storage = volume.and_then(|it| it.storage.as_ref());
        let volume = volume.filter(|it| self.owner_of_disk(it).is_none());
        let what = volume.map_or_else(|| "its disk".to_owned(), |it| format!("the volume {}", it.name));
        let why = match verdict {
            Verdict::Grown(_) => return Some(("disk-grown", format!("{what} has {size_mib} MiB now"))),
            Verdict::OverQuota => {
                format!("the quota is used up; blixard -p {} quota set --disk SIZE", vm.project)
            }
            Verdict::Unconfirmed => {
                let command = volume.map_or_else(
                    || format!("update --disk SIZE {}", vm.name),
                    |it| format!("volume grow {} SIZE", it.name),
                );
                format!("its host stores little data for it; blixard -p {} {command}", vm.project)
            }
            Verdict::NoRoom if storage.is_some() => "its storage has no room; see blixard storage ls".into(),
            Verdict::NoRoom => "its node has no room; blixard volume ls shows what could be removed".into(),
        };
        Some(("disk-full", format!("{what} is getting full and cannot grow beyond {size_mib} MiB: {why}")))
    }
}
