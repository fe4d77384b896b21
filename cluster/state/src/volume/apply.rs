//! Applies commands about named volumes. `mounts.rs` gives VMs their volumes.
//!
//! A volume gets its node once: when it is created, if it has content from the beginning, or with the first
//! VM that uses it. So all volumes of a VM are on the node of the VM, and the VM stays there.
//! `anonymous.rs` has the exception.

use std::sync::Arc;

use blixard_api::project::Usage;
use blixard_api::vm::Desired;
use blixard_api::volume::VOLUME_MIB;
use blixard_api::{VmId, VolumeId};

use crate::level::RELABEL_LEVEL;
use crate::scheduler::{Explanation, Reason, Size};
use crate::volume::kept::KeptRecord;
use crate::volume::{NODE_VOLUMES_MAX, Original, VOLUME_PLAN_BYTES, VOLUMES_MAX};
use crate::{
    Answer, JobRefusal, NewVolume, NodeId, Outcome, Refusal, ShareRefusal, State, VmRecord, VolumeCommand,
    VolumeRecord, VolumeRefusal, scheduling,
};

/// What a copy is made from.
struct Found {
    original: Original,
    size_mib: u64,
    node: NodeId,
    grows: bool,
}

impl State {
    pub(crate) fn run_volume(&mut self, command: &VolumeCommand, now_ms: u64) -> Outcome {
        match command {
            VolumeCommand::Create(new) => self.create_volume(new, now_ms),
            VolumeCommand::Grow { id, size_mib, if_generation } => {
                self.grow_volume(*id, *size_mib, *if_generation)
            }
            VolumeCommand::Delete { id, snapshots, if_generation } => {
                self.delete_volume(*id, *snapshots, *if_generation)
            }
            VolumeCommand::Forget { id } => {
                if let Some(volume) = self.volumes.get(id).filter(|volume| volume.removed_since > 0).cloned()
                {
                    self.forget_volume(&volume);
                }
                Ok(Answer::Done)
            }
            VolumeCommand::Copied { id, node, at_ms } => {
                if let Some(copy) = self.volumes.edit_if(id, |copy| copy.node == Some(*node) && !copy.exists)
                {
                    copy.created_at_ms = *at_ms;
                }
                self.run_volume(
                    &VolumeCommand::Report { id: *id, node: *node, exists: true, problem: None },
                    now_ms,
                )
            }
            VolumeCommand::ReportKept { node, put, gone } => {
                self.report_kept(*node, put, gone);
                Ok(Answer::Done)
            }
            VolumeCommand::Report { id, node, exists, problem } => {
                let known = self.volumes.get(id).filter(|volume| volume.node == Some(*node)).cloned();
                let Some(known) = known else { return Ok(Answer::Done) };
                let mut volume = known.as_ref().clone();
                volume.exists |= exists;
                volume.problem.clone_from(problem);
                if volume != *known {
                    if volume.exists != known.exists {
                        self.touch_plan(*node);
                    }
                    self.put_volume(volume);
                }
                Ok(Answer::Done)
            }
        }
    }

    fn create_volume(&mut self, new: &NewVolume, now_ms: u64) -> Outcome {
        if let Some(known) = self.created_before(new) {
            return Ok(Answer::Volume(Arc::clone(known)));
        }
        let (volume, old) = self.record_for(new, now_ms)?;
        if let Some(node) = volume.node {
            self.touch_plan(node);
        }
        if let Some(old) = &old {
            self.set_aside(old, new.id);
        }
        Ok(Answer::Volume(self.put_volume(volume)))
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
        if self.has_disk_id(new.id.untyped()) {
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
        let grows = new.size_mib.is_none() && inherited.unwrap_or(defaults.is_some());
        let usual = || found.as_ref().map_or(default_mib, |of| of.size_mib);
        let size_mib =
            new.size_mib.unwrap_or_else(|| usual().max(old.as_ref().map_or(0, |old| old.size_mib)));
        if let Some(of) = &found {
            let wanted = new.node.or(old.as_ref().and_then(|old| old.node));
            if wanted.is_some_and(|node| node != of.node) {
                let (original, node) = (of.original.name.clone(), self.node_name(of.node));
                return Err(VolumeRefusal::OriginalElsewhere { original, node }.into());
            }
            if size_mib < of.size_mib {
                let name = of.original.name.clone();
                return Err(VolumeRefusal::Shrinks { name, has: of.size_mib }.into());
            }
        }
        let node = found.as_ref().map(|of| of.node).or(new.node);
        let shared = self.will_be_shared(new)?;
        let more = size_mib.saturating_sub(old.as_ref().map_or(0, |old| old.size_mib));
        self.check_without_kept(&new.project, disk_usage(more))?;
        if old.is_some() {
            self.check_replacement(&new.project, more)?;
        } else {
            self.check_beside_kept(&new.project, size_mib.saturating_sub(self.adopted_mib(new)))?;
        }
        if let Some(node) = node {
            if !self.nodes.contains_key(&node) {
                return Err(Refusal::NoNode(node));
            }
            self.check_count(node, 1)?;
            self.check_disk(node, size_mib, 0)?;
        }
        // This lets a client change the labels of an unused volume in one step.
        let relabels = !new.labels.is_empty() && self.feature_level() >= RELABEL_LEVEL;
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
        };
        Ok((volume, old))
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

    /// Checks whether another volume can take the place of this one.
    pub(crate) fn replaceable(&self, old: &Arc<VolumeRecord>) -> Result<Arc<VolumeRecord>, VolumeRefusal> {
        if let Some(vm) = self.users_of(&old.project, &old.name).find(|vm| vm.holds_volumes()) {
            return Err(VolumeRefusal::InUse { volume: old.name.clone(), vm: vm.name.clone() });
        }
        self.check_not_copied(old).map(|()| Arc::clone(old))
    }

    /// Checks that no copy of a volume is under way. From feature level 14 on that includes failing copies:
    /// the agent tries them again, and would then copy the volume that has replaced this one.
    pub(crate) fn check_not_copied(&self, old: &VolumeRecord) -> Result<(), VolumeRefusal> {
        let is_unfinished = |copy: &VolumeRecord| {
            !copy.exists && copy.removed_since == 0 && copy.copy_of.as_ref().is_some_and(|of| of.is(old.id))
        };
        let copies = |copy: &&Arc<VolumeRecord>| {
            is_unfinished(copy) && (copy.problem.is_none() || self.saves_volumes())
        };
        match old.node.and_then(|node| self.volumes_on(node).find(copies)) {
            Some(copy) => Err(VolumeRefusal::Copied { volume: old.name.clone(), copy: copy.name.clone() }),
            None => Ok(()),
        }
    }

    /// Forgets a volume that another one replaces. It is not in the list of removed volumes, so its node
    /// keeps it. Its snapshots belong to the new one from now on.
    pub(crate) fn set_aside(&mut self, old: &VolumeRecord, new: VolumeId) {
        self.forget_volume(old);
        if let Some(kept) = KeptRecord::of_volume(old) {
            self.expect_kept(kept);
        }
        let is_of = |volume: &&Arc<VolumeRecord>| volume.copy_of.as_ref().is_some_and(|of| of.is(old.id));
        let snapshots: Vec<_> = self.volumes_of(&old.project, None).filter(is_of).cloned().collect();
        for snapshot in snapshots {
            let mut snapshot = snapshot.as_ref().clone();
            if let Some(of) = &mut snapshot.copy_of {
                of.id = new.untyped();
            }
            self.put_volume(snapshot);
        }
    }

    /// The volume, or the VM with the disk, that a copy is to be made from.
    fn original(&self, project: &str, id: VmId) -> Result<Found, Refusal> {
        if let Some(vm) = self.vms.get(&id).filter(|vm| vm.project == project) {
            if vm.desired == Desired::Gone {
                return Err(Refusal::Leaving(vm.name.clone()));
            }
            if !vm.has_volume || vm.unlisted_since > 0 {
                return Err(VolumeRefusal::Empty(vm.name.clone()).into());
            }
            self.check_no_exchange(vm)?;
            let original =
                Original { id, name: vm.name.clone(), is_vm: true, saved: None, image: self.image_below(vm) };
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
        let node = volume.node.filter(|_| volume.exists);
        let node = node.ok_or_else(|| VolumeRefusal::Empty(volume.name.clone()))?;
        let image = self.image_below_volume(volume);
        let original = Original { id, name: volume.name.clone(), is_vm: false, saved: None, image };
        Ok(Found { original, size_mib: volume.size_mib, node, grows: volume.grows })
    }

    fn changeable_volume(&self, id: VolumeId, if_generation: Option<u64>) -> Result<VolumeRecord, Refusal> {
        let volume = self.volumes.get(&id).filter(|volume| volume.removed_since == 0);
        let volume = volume.ok_or_else(|| VolumeRefusal::Unknown(id.to_string()))?;
        match if_generation {
            Some(wanted) if wanted != volume.generation => {
                Err(VolumeRefusal::Generation { now: volume.generation }.into())
            }
            _ => Ok(volume.as_ref().clone()),
        }
    }

    fn grow_volume(&mut self, id: VolumeId, size_mib: u64, if_generation: Option<u64>) -> Outcome {
        let mut volume = self.changeable_volume(id, if_generation)?;
        self.check_not_staged(&volume.project, id.untyped(), &volume.name)?;
        if volume.snapshot {
            return Err(VolumeRefusal::IsSnapshot(volume.name).into());
        }
        let Some(more) = size_mib.checked_sub(volume.size_mib) else {
            return Err(VolumeRefusal::Shrinks { name: volume.name, has: volume.size_mib }.into());
        };
        if more > 0 {
            self.check_usage(&volume.project, disk_usage(more))?;
            if let Some(node) = volume.node {
                self.check_disk(node, more, 0)?;
                self.touch_plan(node);
            }
            volume.size_mib = size_mib;
            volume.generation = volume.generation.saturating_add(1);
        }
        Ok(Answer::Volume(self.put_volume(volume)))
    }

    /// The VMs and volumes of a node that are being copied.
    pub fn copied_on(&self, node: NodeId) -> impl Iterator<Item = VmId> {
        self.volumes_on(node).filter_map(|copy| copy.copies())
    }

    /// Checks whether a VM can be deleted with its disk: a snapshot or another copy of it may be under way.
    pub(crate) fn check_copied(&self, vm: &VmRecord) -> Result<(), Refusal> {
        match self.volumes_on(vm.node).find(|copy| copy.copies() == Some(vm.id)) {
            Some(copy) => {
                Err(VolumeRefusal::Copied { volume: vm.name.clone(), copy: copy.name.clone() }.into())
            }
            None => Ok(()),
        }
    }

    pub(super) fn delete_volume(
        &mut self,
        id: VolumeId,
        snapshots: bool,
        if_generation: Option<u64>,
    ) -> Outcome {
        let volume = self.changeable_volume(id, if_generation)?;
        self.check_volume_unneeded(&volume)?;
        let of_this =
            |other: &&Arc<VolumeRecord>| other.snapshot && other.copy_of.as_ref().is_some_and(|of| of.is(id));
        let mut gone = vec![volume.clone()];
        if snapshots {
            let all = self.volumes_of(&volume.project, None).filter(of_this);
            let all = all.filter(|snapshot| self.owner_of_snapshot(snapshot).is_none());
            gone.extend(all.map(|snapshot| snapshot.as_ref().clone()));
        }
        let is_deleted = |id: VmId| gone.iter().any(|volume| volume.id.untyped() == id);
        let copied = self.volumes_of(&volume.project, None).find_map(|copy| {
            let of = copy
                .copy_of
                .as_ref()
                .filter(|of| !copy.exists && is_deleted(of.id) && !is_deleted(copy.id.untyped()))?;
            Some(VolumeRefusal::Copied { volume: of.name.clone(), copy: copy.name.clone() })
        });
        if let Some(refusal) = copied {
            return Err(refusal.into());
        }
        // The node of a deleted VM may never confirm that, and nothing else must depend on it. The agent
        // deletes the volume when the VM has ended.
        let users: Vec<_> = self.users_of(&volume.project, &volume.name).cloned().collect();
        for user in users {
            let mut vm = user.as_ref().clone();
            self.unindex(&vm);
            Arc::make_mut(&mut vm.attachments).mounts.retain(|mount| mount.volume != volume.name);
            self.index(&vm);
            self.put_vm(vm);
        }
        for mut volume in gone {
            match volume.node {
                Some(node) => {
                    volume.removed_since = self.touch_plan(node).max(1);
                    self.put_volume(volume);
                }
                None => self.forget_volume(&volume),
            }
        }
        Ok(Answer::Volume(Arc::new(volume)))
    }

    fn forget_volume(&mut self, volume: &VolumeRecord) {
        self.unindex_volume(volume);
        self.volumes.remove(&volume.id);
        if let Some(node) = volume.node {
            self.touch_plan(node);
        }
    }

    /// Checks whether a node can be removed: its volumes would be lost.
    pub(crate) fn check_volumes_left(&self, node: NodeId) -> Result<(), Refusal> {
        let mut left = self.volumes_on(node).filter(|volume| volume.removed_since == 0);
        match left.next() {
            Some(first) => {
                let (volume, project) = (first.name.clone(), first.project.clone());
                Err(VolumeRefusal::OnNode { volume, project, more: left.count() }.into())
            }
            None => Ok(()),
        }
    }

    /// Forgets the deleted volumes and the kept disks of a node that is removed.
    pub(crate) fn forget_volumes_on(&mut self, node: NodeId) {
        self.forget_kept_on(node);
        let volumes: Vec<_> = self.volumes_on(node).cloned().collect();
        for volume in volumes {
            self.forget_volume(&volume);
        }
    }

    pub(crate) fn put_volume(&mut self, volume: VolumeRecord) -> Arc<VolumeRecord> {
        if let Some(before) = self.volumes.get(&volume.id).cloned() {
            self.unindex_volume(&before);
        }
        self.index_volume(&volume);
        if let Some((node, placed)) = scheduling::placed_volume(&volume) {
            self.view.put(node, placed);
        }
        self.volumes.put(volume)
    }

    pub(crate) fn index_volume(&mut self, volume: &VolumeRecord) {
        self.volume_index.add(volume);
        self.count_use(&volume.project, disk_usage(volume.size_mib), Usage::plus);
        if let Some(node) = volume.node {
            let bytes = self.plan_bytes.entry(node).or_default();
            *bytes = bytes.saturating_add(VOLUME_PLAN_BYTES);
        }
    }

    fn unindex_volume(&mut self, volume: &VolumeRecord) {
        self.volume_index.remove(volume);
        self.count_use(&volume.project, disk_usage(volume.size_mib), Usage::minus);
        let Some(node) = volume.node else { return };
        self.view.take(node, volume.id.untyped());
        let bytes = self.plan_bytes.entry(node).or_default();
        *bytes = bytes.saturating_sub(VOLUME_PLAN_BYTES);
        if *bytes == 0 {
            self.plan_bytes.remove(&node);
        }
    }

    pub(crate) fn check_count(&self, node: NodeId, more: usize) -> Result<(), Refusal> {
        // Without volumes a VM is created as by older members, which do not check this.
        if more == 0 {
            return Ok(());
        }
        let there = self.volume_index.by_node.get(&node).map_or(0, std::collections::BTreeSet::len);
        if there.saturating_add(more) > NODE_VOLUMES_MAX {
            return Err(VolumeRefusal::TooMany(NODE_VOLUMES_MAX).into());
        }
        self.check_plan_room(node, u64::try_from(more).unwrap_or(u64::MAX).saturating_mul(VOLUME_PLAN_BYTES))
    }

    /// Checks whether a node has room for volumes, beside the `taken` MiB that a new VM needs there.
    pub(crate) fn check_disk(&self, node: NodeId, volumes_mib: u64, taken_mib: u64) -> Result<(), Refusal> {
        if volumes_mib == 0 {
            return Ok(());
        }
        let size = Size { disk_mib: volumes_mib.saturating_add(taken_mib), ..Size::default() };
        match self.view.node(node).and_then(|there| there.short_of(size, Size::default())) {
            Some(resource) => {
                let why =
                    Explanation::words(Reason::Room(resource), &blixard_api::placement::Placement::default());
                Err(Refusal::NoRoom { node: self.node_name(node), why })
            }
            None => Ok(()),
        }
    }

    pub(crate) fn node_name(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| format!("number {node}"), |record| record.name.clone())
    }
}

/// What a volume uses of its project's quota.
pub(crate) fn disk_usage(size_mib: u64) -> Usage {
    Usage { disk_mib: size_mib, ..Usage::default() }
}

#[cfg(test)]
#[path = "apply_test.rs"]
mod tests;
