//! Which VMs and volumes share a standby copy, and whether they can have one.

use std::collections::BTreeSet;

use blixard_agent_api::BlobRef;
use blixard_agent_api::standby::OPENED_MAX;
use blixard_api::project::Usage;
use blixard_api::vm::Desired;
use blixard_api::{ProjectStr, VmId, VolumeId};

use super::{StandbyRecord, StandbyRefusal};
use crate::volume::apply::disk_usage;
use crate::{NodeId, NodeStatus, Refusal, State, VmRecord, VolumeRecord};

/// VMs and local volumes that mounts connect. They can only leave their node together.
pub(super) struct Group<'a> {
    pub(super) project: &'a ProjectStr,
    /// Absent for a volume that nothing has used yet.
    pub(super) source: Option<NodeId>,
    pub(super) vms: Vec<&'a VmRecord>,
    pub(super) volumes: Vec<&'a VolumeRecord>,
}

impl VmRecord {
    /// Its own bound for a standby copy, in milliseconds.
    pub fn standby_ms(&self) -> Option<u64> {
        self.spec.standby_ms.filter(|ms| *ms > 0)
    }

    /// Whether its host has a disk under its id, or is about to create it.
    fn has_local_disk(&self) -> bool {
        !self.has_own_volume && self.unlisted_since == 0 && (self.has_volume || self.holds_volumes())
    }
}

impl VolumeRecord {
    /// Why it cannot be in a cut.
    pub(crate) fn why_no_standby(&self) -> Option<String> {
        let what = match &self.storage {
            Some(storage) => format!("is on the storage {storage:?}"),
            None if self.snapshot => "is a snapshot".to_owned(),
            // The host would have to mount blocks that another host has sent.
            None if self.shared => "is shared".to_owned(),
            None => return None,
        };
        Some(format!("the volume {:?} {what}", self.name))
    }
}

impl Group<'_> {
    pub(super) fn absorb(&mut self, other: Self) {
        self.volumes.extend(other.volumes);
        self.vms.extend(other.vms);
        self.vms.sort_by_key(|vm| vm.id);
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = VmId> {
        self.vms.iter().map(|vm| vm.id).chain(self.volumes.iter().map(|volume| volume.id.untyped()))
    }

    /// The shortest bound; `None` if nothing in it wants a copy.
    pub(super) fn bound_ms(&self) -> Option<u64> {
        let of_volumes = self.volumes.iter().filter_map(|volume| Some(volume.standby?.ms));
        self.vms.iter().filter_map(|vm| vm.standby_ms()).chain(of_volumes).min()
    }

    /// The ids of its disks and their sizes in MiB, in order of id.
    pub(super) fn disks(&self) -> Vec<(VmId, u64)> {
        let own = self.vms.iter().filter(|vm| vm.has_local_disk()).map(|vm| (vm.id, vm.spec.disk_mib));
        let mut disks: Vec<_> =
            own.chain(self.volumes.iter().map(|it| (it.id.untyped(), it.size_mib))).collect();
        disks.sort();
        disks
    }

    /// The VMs that may write now.
    pub(super) fn active(&self) -> impl Iterator<Item = &VmRecord> {
        self.vms.iter().copied().filter(|vm| vm.holds_volumes())
    }

    /// What its VMs boot from.
    pub(super) fn content(&self) -> Vec<BlobRef> {
        let pins = self.vms.iter().map(|vm| &vm.pins);
        let all = pins.flat_map(|it| [it.image, it.kernel, it.initramfs].into_iter().chain(it.module_image));
        all.collect::<BTreeSet<_>>().into_iter().collect()
    }
}

impl State {
    /// The group of a VM or volume, unless that is gone or cannot be in one.
    pub(super) fn standby_group(&self, id: VmId) -> Option<Group<'_>> {
        if let Some(vm) = self.vm(id) {
            return (vm.desired != Desired::Gone).then(|| self.group_of_vm(vm));
        }
        let volume = self.volume(VolumeId::from_untyped(id));
        volume.filter(|it| it.is_listed() && it.why_no_standby().is_none()).map(|it| self.group_of_volume(it))
    }

    /// The VM may differ from its stored record.
    fn group_of_vm<'a>(&'a self, vm: &'a VmRecord) -> Group<'a> {
        self.complete(Group {
            project: &vm.project,
            source: Some(vm.node),
            vms: vec![vm],
            volumes: Vec::new(),
        })
    }

    pub(super) fn group_of_volume<'a>(&'a self, volume: &'a VolumeRecord) -> Group<'a> {
        let (project, source) = (volume.project.borrowed(), volume.node);
        self.complete(Group { project, source, vms: Vec::new(), volumes: vec![volume] })
    }

    fn complete<'a>(&'a self, mut group: Group<'a>) -> Group<'a> {
        let mut seen: BTreeSet<VmId> = group.ids().collect();
        let (mut vms, mut volumes) = (group.vms.clone(), group.volumes.clone());
        while !vms.is_empty() || !volumes.is_empty() {
            for vm in std::mem::take(&mut vms) {
                let fits = |it: &&VolumeRecord| {
                    it.why_no_standby().is_none() && it.node.is_none_or(|node| node == vm.node)
                };
                for volume in self.mounted_by(vm).filter(fits).filter(|it| seen.insert(it.id.untyped())) {
                    group.volumes.push(volume);
                    volumes.push(volume);
                }
            }
            for volume in std::mem::take(&mut volumes) {
                let users = self.users_of(&volume.project, &volume.name).map(AsRef::as_ref);
                let fits = |vm: &&VmRecord| vm.desired != Desired::Gone && Some(vm.node) == group.source;
                let new: Vec<&VmRecord> = users.filter(fits).filter(|vm| seen.insert(vm.id)).collect();
                group.vms.extend(&new);
                vms.extend(new);
            }
        }
        group.vms.sort_by_key(|vm| vm.id);
        group
    }

    pub(super) fn mounted_by<'a>(&'a self, vm: &'a VmRecord) -> impl Iterator<Item = &'a VolumeRecord> {
        let mounts = vm.attachments.mounts.iter();
        mounts.filter_map(|mount| self.volume_named(&vm.project, &mount.volume)).map(AsRef::as_ref)
    }

    /// Whether a VM wants a copy, has one, or would join one.
    pub(crate) fn is_near_standby(&self, vm: &VmRecord) -> bool {
        let has_one = |it: &VolumeRecord| it.standby.is_some() || self.standby_of(it.id.untyped()).is_some();
        vm.standby_ms().is_some() || self.standby_of(vm.id).is_some() || self.mounted_by(vm).any(has_one)
    }

    /// Whether a copy may have the only good state of some of its disks.
    pub(super) fn may_be_last(&self, record: &StandbyRecord) -> bool {
        let is_away = self.node(record.source).is_some_and(|node| node.offer.status != NodeStatus::Up);
        record.is_last_good() || (is_away && record.disks.iter().any(|disk| disk.was_current))
    }

    /// Which data of a VM shares no instant with its disks.
    fn foreign_data(&self, vm: &VmRecord) -> Option<String> {
        if !vm.attachments.shares.is_empty() || !vm.config().attachments.shares.is_empty() {
            return Some(format!("the VM {:?} uses a folder of its host", vm.name));
        }
        if let Some(storage) = vm.stored.storages.first() {
            return Some(format!("the VM {:?} has data on the storage {storage:?}", vm.name));
        }
        self.mounted_by(vm).find_map(VolumeRecord::why_no_standby)
    }

    /// Why a group could not continue on another node, whatever was copied.
    pub(super) fn misfit(&self, group: &Group<'_>) -> Option<String> {
        group.vms.iter().find_map(|vm| self.foreign_data(vm))
    }

    /// Why one VMM could not make the cuts of a group that gets so many new volumes.
    fn overload(group: &Group<'_>, new: usize) -> Option<String> {
        if group.disks().len().saturating_add(new) > OPENED_MAX {
            return Some(format!("it would have more than {OPENED_MAX} disks and volumes"));
        }
        let mut active = group.active();
        let (one, other) = active.next().zip(active.next())?;
        Some(format!("the VMs {:?} and {:?} would use its volumes at the same time", one.name, other.name))
    }

    /// Why no cut can be made now.
    pub(super) fn standby_obstacle(&self, group: &Group<'_>) -> Option<String> {
        let is_unborn = |vm: &&VmRecord| vm.never_forked() || (vm.has_local_disk() && !vm.has_volume);
        let is_held_by_removed = |volume: &&VolumeRecord| {
            let mut users = self.users_of(&volume.project, &volume.name);
            users.any(|vm| vm.desired == Desired::Gone && vm.holds_volumes())
        };
        let passing = if group.source.is_some_and(|node| self.is_unheard(node)) {
            Some("its host has not answered since the cluster was restored")
        } else if group.vms.iter().any(is_unborn) || group.volumes.iter().any(|volume| !volume.exists) {
            Some("its disks are being created")
        } else if group.vms.iter().any(|vm| vm.awaited_image().is_some()) {
            Some("a restore or attach of its disk has not finished")
        } else {
            group.volumes.iter().any(is_held_by_removed).then_some("a removed VM still uses its volumes")
        };
        self.misfit(group).or_else(|| Self::overload(group, 0)).or_else(|| passing.map(str::to_owned))
    }

    /// Checks that a group can have the copy that it wants. `more` is what the command adds to the project's
    /// use, and `new_mib` the sizes of the volumes that it creates.
    pub(super) fn check_group(&self, group: &Group<'_>, more: Usage, new_mib: &[u64]) -> Result<(), Refusal> {
        if let Some(why) = self.misfit(group).or_else(|| Self::overload(group, new_mib.len())) {
            return Err(StandbyRefusal::Impossible(why).into());
        }
        // Of several copies, only one goes on.
        let mut records = group.ids().filter_map(|id| self.standby_of(id));
        if let Some(last) = records.find(|record| self.may_be_last(record))
            && group.ids().filter_map(|id| self.standby_of(id)).any(|other| other.id != last.id)
        {
            let why =
                format!("it would replace that of {}, which may be the last", self.name_of_standby(last));
            return Err(StandbyRefusal::Impossible(why).into());
        }
        let lacking = group.disks().into_iter().map(|(id, size_mib)| {
            let known = self.standby_of(id).and_then(|it| it.disks.iter().find(|copied| copied.disk == id));
            size_mib.saturating_sub(known.map_or(0, |copied| copied.size_mib))
        });
        match lacking.chain(new_mib.iter().copied()).fold(0, u64::saturating_add) {
            0 => Ok(()),
            mib => self.check_usage(group.project, more.plus(disk_usage(mib))),
        }
    }

    /// Checks a new or changed VM against the copy that it would have. See [`Self::check_group`].
    pub(crate) fn check_standby(&self, vm: &VmRecord, more: Usage) -> Result<(), Refusal> {
        if !self.is_near_standby(vm) {
            return Ok(());
        }
        let group = self.group_of_vm(vm);
        if group.bound_ms().is_none() {
            return Ok(());
        }
        let disks = vm.attachments.disks();
        let missing = disks.iter().filter(|mount| self.volume_named(&vm.project, &mount.volume).is_none());
        let new_mib: Vec<u64> = missing.map(|it| it.size_mib.unwrap_or(vm.spec.disk_mib)).collect();
        let more = new_mib.iter().fold(more, |sum, mib| sum.plus(disk_usage(*mib)));
        self.check_group(&group, more, &new_mib)
    }

    /// Checks that a new volume can have the copy that it wants, or that of the volume which it replaces.
    pub(crate) fn check_standby_of_new(
        &self,
        volume: &VolumeRecord,
        old: Option<&VolumeRecord>,
    ) -> Result<(), Refusal> {
        let copied = old.filter(|old| self.standby_of(old.id.untyped()).is_some());
        if volume.standby.is_none() && copied.is_none() {
            return Ok(());
        }
        if let Some(why) = volume.why_no_standby() {
            return Err(StandbyRefusal::Impossible(why).into());
        }
        let more =
            |old: Option<&VolumeRecord>| volume.size_mib.saturating_sub(old.map_or(0, |it| it.size_mib));
        self.check_beside_kept(&volume.project, more(old).saturating_add(more(copied)))
    }

    /// Checks that no other VM runs with the copy of a volume.
    pub(crate) fn check_standby_free(&self, vm: VmId, volume: &VolumeRecord) -> Result<(), StandbyRefusal> {
        let other = self.standby_of(volume.id.untyped()).and_then(|record| self.vm(record.vm?));
        match other.filter(|other| other.id != vm && other.holds_volumes()) {
            Some(other) => Err(StandbyRefusal::Busy { volume: volume.name.clone(), vm: other.name.clone() }),
            None => Ok(()),
        }
    }

    /// Checks that a VM or volume may go to a storage.
    pub(crate) fn check_no_standby(&self, id: VmId) -> Result<(), StandbyRefusal> {
        let wants_one = self.standby_group(id).is_some_and(|group| group.bound_ms().is_some());
        if wants_one { Err(StandbyRefusal::Storage) } else { Ok(()) }
    }

    /// What a disk that grows by so many MiB adds to the use of its project.
    pub(crate) fn growth_usage(&self, disk: VmId, more_mib: u64) -> Usage {
        disk_usage(more_mib.saturating_mul(if self.standby_of(disk).is_some() { 2 } else { 1 }))
    }
}
