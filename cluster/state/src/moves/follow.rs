//! What any command means for unfinished moves.
//!
//! Commands do not ask whether something moves. After each of them the state compares the unfinished moves
//! with their groups and nodes, so a new kind of command cannot overlook a move.

use std::sync::Arc;

use blixard_api::vm::Desired;
use blixard_api::{VmId, VolumeId};

use super::{Arrival, MoveFailure, MovePhase, MoveRecord, MoveRefusal, Passage, Stamp};
use crate::{NodeId, NodeStatus, State};

impl State {
    /// Runs after each command.
    pub(crate) fn follow_moves(&mut self) {
        for record in self.unfinished_moves().cloned().collect::<Vec<_>>() {
            if record.is_before_handover() {
                self.follow_copying(&record);
            } else {
                self.follow_departed(&record);
            }
        }
    }

    /// Whether the present command has changed the plan of a node.
    fn has_new_plan(&self, node: NodeId) -> bool {
        let newest = self.plan_base_of(node).saturating_add(self.revision);
        self.node(node).is_some_and(|node| node.plan_generation == newest)
    }

    fn follow_copying(&mut self, record: &MoveRecord) {
        let has_new_plan = self.has_new_plan(record.from);
        let trouble = [record.from, record.to].into_iter().find_map(|node| self.trouble_of_node(node));
        let trouble =
            trouble.or_else(|| record.stamps.iter().find_map(|it| self.change_since(it, record.from)));
        // Each change of a group's members or volumes changes the plan of its node.
        let trouble = trouble.or_else(|| has_new_plan.then(|| self.change_of_group(record))?);
        if let Some(reason) = trouble {
            self.fail_move(record, MoveFailure::Changed, &reason);
            return;
        }
        if has_new_plan {
            // The target's plan is derived from the same records as the source's.
            self.touch_plan(record.to);
            self.reserve(record);
        }
        if record.phase == MovePhase::Stopping && !self.is_stopping(record) {
            self.enter(record, MovePhase::Copying);
        }
    }

    fn trouble_of_node(&self, node: NodeId) -> Option<String> {
        let Some(node) = self.node(node) else { return Some("one of its nodes was removed".into()) };
        if node.offer.status == NodeStatus::Down {
            return Some(format!("node {} is down", node.name));
        }
        (!node.offer.has_moves).then(|| MoveRefusal::NotReported(node.name.clone()).to_string())
    }

    fn change_since(&self, stamp: &Stamp, from: NodeId) -> Option<String> {
        let Some(vm) = self.vm(stamp.id) else { return Some("one of its VMs was removed".into()) };
        let is_changed = vm.generation != stamp.generation;
        let what = if vm.desired == Desired::Gone {
            "was removed"
        } else if (vm.node, vm.epoch, vm.start) != (from, stamp.epoch, stamp.start) {
            "was started again"
        } else if is_changed && vm.desired == Desired::Stopped && stamp.passage != Passage::Ended {
            "was stopped"
        } else if is_changed || vm.awaited_image().is_some() {
            "was changed"
        } else if vm.passage().is_ok_and(|passage| passage == stamp.passage) {
            return None;
        } else if vm.has_ended() {
            "has ended"
        } else {
            "has changed its phase"
        };
        Some(format!("the VM {} {what}", vm.name))
    }

    fn change_of_group(&self, record: &MoveRecord) -> Option<String> {
        let Ok(members) = self.members_with(record.subject, &record.group.tied) else {
            return Some("its volume was removed or replaced".into());
        };
        if !members.are(&record.group) {
            return Some("its VMs, volumes or snapshots have changed".into());
        }
        if self.volume_stamp(&record.group) != record.volume_stamp {
            return Some("one of its volumes was changed".into());
        }
        self.check_complete(&members).err().map(|refusal| refusal.to_string())
    }

    fn follow_departed(&mut self, record: &MoveRecord) {
        let has_source = self.node(record.from).is_some();
        if record.phase == MovePhase::HandedOver && self.has_left_target(record) {
            self.leave_copy(record);
        } else if record.phase == MovePhase::Cleaning && !has_source {
            self.enter(record, MovePhase::Done);
        } else if self.has_new_plan(record.from) {
            let is_back = |id: &VmId| !record.returned.contains(id) && self.is_on(*id, record.from);
            let back: Vec<VmId> = record.group.ids().filter(is_back).collect();
            if !back.is_empty() {
                let mut record = record.clone();
                record.returned.extend(back);
                self.put_move(record);
            }
        }
    }

    /// Whether the target's plan has dropped data that no user has deleted. Its agent may take that data for
    /// the rest of a failed move, and delete it.
    fn has_left_target(&self, record: &MoveRecord) -> bool {
        let has_vm = |stamp: &Stamp| {
            self.vm(stamp.id).is_some_and(|vm| {
                let is_deleted = vm.desired == Desired::Gone && vm.keep_disk.is_none();
                let is_listed = vm.unlisted_since == 0 || is_deleted;
                is_listed && (vm.node, vm.epoch) == (record.to, stamp.next_epoch)
            })
        };
        let has_volume = |id: &VolumeId| self.volume(*id).is_some_and(|it| it.node == Some(record.to));
        !(record.stamps.iter().all(has_vm) && record.group.volumes.iter().all(has_volume))
    }

    /// Ends a move without deleting the source's copy. Its agent keeps the disks that leave its plan.
    pub(super) fn leave_copy(&mut self, record: &MoveRecord) -> Arc<MoveRecord> {
        self.note_arrival(record, Arrival::Unknown);
        self.give_away(record.from, record.from_generation);
        self.enter(record, MovePhase::Done)
    }

    /// Ends all moves of a restored state. Each may have come further since, so no copy is deleted.
    /// `recovery/held.rs` keeps their sources from continuing meanwhile.
    pub(crate) fn drop_node_moves(&mut self) {
        for record in self.unfinished_moves().cloned().collect::<Vec<_>>() {
            if record.is_before_handover() {
                self.fail_move(&record, MoveFailure::Changed, "the cluster was restored");
            } else {
                self.leave_copy(&record);
            }
        }
        self.drop_resumptions();
    }
}
