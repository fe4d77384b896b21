//! Gives a group to the node of its copy.

use blixard_api::vm::{Desired, Phase};
use blixard_api::{VmId, VolumeId};

use super::{Failover, StandbyRecord};
use crate::moves::{Arrival, Moved, Passage};
use crate::storage::storage_move::FORMER_IDS_MAX;
use crate::{KeptRecord, NodeId, Observed, State, VmRecord, VolumeRecord, scheduling};

impl VmRecord {
    /// The failover that has begun its present placement.
    pub fn failover(&self) -> Option<Failover> {
        self.upkeep.failover.as_deref().copied().filter(|failover| failover.epoch == self.epoch)
    }
}

impl State {
    /// Why a recovered copy cannot take the place of its disks. Its node has reserved the room.
    pub(super) fn why_not_promoted(&self, record: &StandbyRecord, cut: u64) -> Option<String> {
        let node = record.node?;
        if cut < record.cut {
            return Some("its node has lost cuts that it had confirmed".to_owned());
        }
        let mut vms = record.members.iter().filter_map(|member| self.vm(member.id));
        let why = vms.find_map(|vm| {
            let is_near = !vm.spec.placement.anti_affinity.is_empty() && {
                let mut others = self.view.clone();
                others.take(vm.node, vm.id);
                let there = others.node(node)?.domains;
                others.neighbours(&scheduling::request(vm)).forbid(there)
            };
            let near = is_near.then(|| format!("the anti-affinity of {:?} forbids it", vm.name));
            near.or_else(|| self.fits_plan(vm, node).err().map(|refusal| refusal.to_string()))
        });
        let why =
            why.or_else(|| self.check_count(node, record.disks.len()).err().map(|it| it.to_string()))?;
        Some(format!("node {} cannot take over: {why}", self.node_name(node)))
    }

    /// The source keeps its disks, because its plan drops them without a removal.
    pub(super) fn promote(&mut self, record: &StandbyRecord, copy_at_ms: u64) {
        let Some(node) = record.node else { return };
        self.remove_standby(record.id);
        let without = self.touch_plan(record.source);
        self.give_away(record.source, without);
        for disk in &record.disks {
            self.give_up_copies_of(disk.disk);
            if let Some(old) = self.volume(VolumeId::from_untyped(disk.disk)).cloned() {
                self.promote_volume(&old, VolumeId::from_untyped(disk.copy), node);
            }
        }
        for member in &record.members {
            let Some(vm) = self.vm(member.id).map(|vm| VmRecord::clone(vm)) else { continue };
            let disk = record.disks.iter().find(|disk| disk.disk == vm.id);
            let copy = disk.filter(|disk| disk.was_current).map(|disk| disk.copy);
            if disk.is_some() {
                self.expect_kept(KeptRecord { has_diverged: true, ..KeptRecord::of_vm(&vm) });
            }
            let failover = Failover { epoch: vm.next_epoch(), from: record.source, copy_at_ms, copy };
            let promoted = self.promoted(vm, node, failover);
            self.replace_vm(promoted);
        }
    }

    /// Snapshots and clones that the lost host has not finished would show the diverged disk.
    fn give_up_copies_of(&mut self, disk: VmId) {
        for id in self.unfinished_copies(disk).map(|copy| copy.id).collect::<Vec<_>>() {
            self.rewrite_volume(id, |copy| {
                copy.problem = Some("its original has left its node before it was complete".into());
                copy.copy_of.iter_mut().for_each(|original| original.has_left = true);
            });
        }
    }

    /// With a new id, no plan can bring back the diverged disk, and a user can adopt that beside the volume.
    fn promote_volume(&mut self, old: &VolumeRecord, id: VolumeId, node: NodeId) {
        // The lost node may never confirm the end of a removed VM.
        let removed = self.users_of(&old.project, &old.name).filter(|vm| vm.desired == Desired::Gone);
        for mut vm in removed.map(|vm| VmRecord::clone(vm)).collect::<Vec<_>>() {
            self.unmount(&mut vm, &old.name);
            self.put_vm(vm);
        }
        self.set_aside(old, id);
        if let Some(kept) = KeptRecord::of_volume(old) {
            self.expect_kept(KeptRecord { has_diverged: true, ..kept });
        }
        let former_ids = std::iter::once(old.id.untyped()).chain(old.former_ids.iter().copied());
        let former_ids = former_ids.take(FORMER_IDS_MAX).collect();
        self.put_volume(VolumeRecord { id, node: Some(node), problem: None, former_ids, ..old.clone() });
    }

    fn promoted(&self, mut vm: VmRecord, node: NodeId, failover: Failover) -> VmRecord {
        let goes_on = vm.desired == Desired::Running && (!vm.has_ended() || vm.restarts_by_itself());
        let starts = goes_on && !self.runs_once(&vm) && !vm.is_rescue();
        (vm.node, vm.epoch, vm.running) = (node, failover.epoch, None);
        vm.has_volume = failover.copy.is_some();
        vm.upkeep.failover = Some(Box::new(failover));
        vm.upkeep.started_after_drain = 0;
        vm.upkeep.resumption = None;
        vm.upkeep.avoid.retain(|avoided| *avoided != node);
        if vm.unlisted_since > 0 {
            // The leader places it where its volumes are.
            vm.upkeep.leaving.iter_mut().for_each(|leaving| leaving.released = true);
            return vm;
        }
        (vm.upkeep.leaving, vm.upkeep.parked_since, vm.upkeep.unhealthy_starts) = (None, 0, 0);
        if starts {
            (vm.start, vm.observed) = (vm.next_start(), Observed::nothing(vm.observed.start));
            return vm;
        }
        if !vm.has_ended() {
            let phase = if goes_on { Phase::Failed } else { Phase::Stopped };
            let reason = Some(format!("its node {} was lost", self.node_name(failover.from)));
            vm.observed = Observed { phase, reason, interrupted: true, ..Observed::nothing(vm.start) };
        }
        // The new agent would run the start again that has ended.
        let (epoch, start) = (vm.epoch, vm.start);
        vm.upkeep.moved = Some(Moved { epoch, start, passage: Passage::Ended, arrival: Arrival::Confirmed });
        vm
    }
}
