//! Applies commands about named volumes. `create.rs` creates them, and `mounts.rs` gives VMs their volumes.
//!
//! A volume gets its node once: when it is created, if it has content from the beginning, or with the first
//! VM that uses it. So all volumes of a VM are on the node of the VM, and only `moves/` takes both away.
//! `anonymous.rs` has an exception, and `storage/` has the volumes that follow their VMs.

use std::sync::Arc;

use blixard_api::project::Usage;
use blixard_api::{VmId, VolumeId};

use crate::scheduler::{Explanation, Reason, Size};
use crate::volume::kept::KeptRecord;
use crate::volume::{NODE_VOLUMES_MAX, VOLUME_PLAN_BYTES};
use crate::{Answer, NodeId, Outcome, Refusal, State, VmRecord, VolumeCommand, VolumeRecord, VolumeRefusal};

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
                if self.volume(*id).is_some_and(|copy| copy.node == Some(*node) && !copy.exists) {
                    self.rewrite_volume(*id, |copy| copy.created_at_ms = *at_ms);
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
                if !volume.is_given_up() {
                    volume.problem.clone_from(problem);
                }
                if volume.is_move && volume.removed_since == 0 && volume.exists {
                    self.finish_storage_move(volume);
                } else if volume != *known {
                    if volume.exists != known.exists {
                        self.touch_plan(*node);
                    }
                    self.put_volume(volume);
                }
                Ok(Answer::Done)
            }
        }
    }

    /// Checks whether another volume can take the place of this one.
    pub(crate) fn replaceable(&self, old: &Arc<VolumeRecord>) -> Result<Arc<VolumeRecord>, Refusal> {
        self.check_not_moving(old)?;
        let holds =
            |vm: &&Arc<VmRecord>| vm.holds_volumes() && !(old.storage.is_some() && self.is_abandoned(vm));
        if let Some(vm) = self.users_of(&old.project, &old.name).find(holds) {
            return Err(VolumeRefusal::InUse { volume: old.name.clone(), vm: vm.name.clone() }.into());
        }
        self.check_not_copied(old)?;
        Ok(Arc::clone(old))
    }

    /// Checks that no copy of a volume is under way. That includes failing copies: the agent tries them
    /// again, and would then copy the volume that has replaced this one.
    pub(crate) fn check_not_copied(&self, old: &VolumeRecord) -> Result<(), VolumeRefusal> {
        let mut copies = self.unfinished_copies(old.id.untyped());
        let is_near = |copy: &VolumeRecord| copy.node == old.node || old.storage.is_some();
        match copies.find(|copy| is_near(copy)) {
            Some(copy) => Err(VolumeRefusal::Copied { volume: old.name.clone(), copy: copy.name.clone() }),
            None => Ok(()),
        }
    }

    /// Forgets a volume that another one replaces. It is not in the list of removed volumes, so its node
    /// keeps it. A stored volume becomes a snapshot instead.
    pub(crate) fn set_aside(&mut self, old: &VolumeRecord, new: VolumeId) {
        if old.storage.is_some() && old.node.is_some() {
            self.keep_as_snapshot(old, new);
        } else {
            self.forget_volume(old);
            KeptRecord::of_volume(old).into_iter().for_each(|kept| self.expect_kept(kept));
        }
        self.pass_copies_on(old, new);
    }

    /// Gives the snapshots of a volume to the one that takes its place.
    pub(crate) fn pass_copies_on(&mut self, old: &VolumeRecord, new: VolumeId) {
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

    pub(crate) fn changeable_volume(
        &self,
        id: VolumeId,
        if_generation: Option<u64>,
    ) -> Result<VolumeRecord, Refusal> {
        let volume = self.volumes.get(&id).filter(|volume| volume.removed_since == 0);
        let volume = volume.ok_or_else(|| VolumeRefusal::Unknown(id.to_string()))?;
        self.check_not_moving(volume)?;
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
        self.check_not_owned(&volume, None)?;
        if volume.snapshot {
            return Err(VolumeRefusal::IsSnapshot(volume.name).into());
        }
        let Some(more) = size_mib.checked_sub(volume.size_mib) else {
            return Err(VolumeRefusal::Shrinks { name: volume.name, has: volume.size_mib }.into());
        };
        if more > 0 {
            self.check_usage(&volume.project, self.growth_usage(id.untyped(), more))?;
            if let Some(node) = volume.node {
                self.check_disk(node, if volume.storage.is_some() { 0 } else { more }, 0)?;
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
        self.check_disk_not_moving(vm)?;
        let of_own = self.own_disk(vm).into_iter().flat_map(|own| self.unfinished_copies(own.id.untyped()));
        match self.volumes_on(vm.node).chain(of_own).find(|copy| copy.copies() == Some(vm.id)) {
            Some(copy) => {
                Err(VolumeRefusal::Copied { volume: vm.name.clone(), copy: copy.name.clone() }.into())
            }
            None => Ok(()),
        }
    }

    pub(crate) fn delete_volume(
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
        let copies = gone.iter().flat_map(|it| self.unfinished_copies(it.id.untyped()));
        let copies = copies.filter(|copy| copy.project == volume.project && !is_deleted(copy.id.untyped()));
        let copied = copies.min_by_key(|copy| &copy.name).and_then(|copy| {
            Some(VolumeRefusal::Copied {
                volume: copy.copy_of.as_ref()?.name.clone(),
                copy: copy.name.clone(),
            })
        });
        if let Some(refusal) = copied {
            return Err(refusal.into());
        }
        // The node of a deleted VM may never confirm that, and nothing else must depend on it. The agent
        // deletes the volume when the VM has ended.
        let users: Vec<_> = self.users_of(&volume.project, &volume.name).cloned().collect();
        for user in users {
            let mut vm = user.as_ref().clone();
            self.unmount(&mut vm, &volume.name);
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

    /// [`Self::touch_plan`] for the node of a volume. Returns 0 if it has none.
    pub(crate) fn touch_plan_of(&mut self, volume: &VolumeRecord) -> u64 {
        volume.node.map_or(0, |node| self.touch_plan(node))
    }

    /// Checks whether a node can be removed: its volumes would be lost.
    pub(crate) fn check_volumes_left(&self, node: NodeId) -> Result<(), Refusal> {
        let mut left = self.volumes_on(node).filter(|it| it.removed_since == 0 && self.heir_of(it).is_none());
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

    pub(crate) fn check_count(&self, node: NodeId, more: usize) -> Result<(), Refusal> {
        if more == 0 {
            return Ok(());
        }
        let there = self.volume_count_on(node);
        if there.saturating_add(self.incoming_on(node).volumes).saturating_add(more) > NODE_VOLUMES_MAX {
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

    /// The name of a node, or its number if it was removed.
    pub fn node_name(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| format!("number {node}"), |record| record.name.clone())
    }
}

/// Most bytes that a volume adds to a plan, with its claim.
pub(crate) fn plan_bytes(volume: &VolumeRecord) -> u64 {
    VOLUME_PLAN_BYTES + if volume.storage.is_some() { 150 } else { 0 }
}

/// What a volume uses of its project's quota.
pub(crate) fn disk_usage(size_mib: u64) -> Usage {
    Usage { disk_mib: size_mib, ..Usage::default() }
}

#[cfg(test)]
#[path = "apply_test.rs"]
mod tests;
