//! Gives a group to its target, and decides which of the target's reports count after that.

use std::sync::Arc;

use blixard_api::backup::BackupPhase;
use blixard_api::vm::{Desired, Phase};
use blixard_api::{BackupId, VmId};
use blixard_vmm_api::health::HealthState;
use serde::{Deserialize, Serialize};

use super::{MovePhase, MoveRecord, MoveRefusal, Passage};
use crate::backup::Part;
use crate::{Fork, Observed, State, VmRecord, VolumeRecord};

/// How many of its former nodes a VM remembers.
const FORMER_NODES_MAX: usize = 16;

/// How a VM has come to its node with its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moved {
    /// The placement that the move has begun.
    pub epoch: u64,
    /// Its newest start at that time.
    pub start: u64,
    /// How it has moved.
    pub passage: Passage,
    /// Whether its node has confirmed that it has the data.
    pub arrival: Arrival,
}

/// Whether the target of a move has its data for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Arrival {
    /// It has yet to confirm that.
    Awaited,
    /// It has.
    Confirmed,
    /// The move has ended without that, and the source keeps its copy.
    Unknown,
}

impl VmRecord {
    /// The move that has begun its present placement.
    pub fn moved(&self) -> Option<Moved> {
        self.upkeep.moved.filter(|moved| moved.epoch == self.epoch)
    }

    /// The same, while the VM has the start with which it has come.
    pub fn moved_in_this_start(&self) -> Option<Moved> {
        self.moved().filter(|moved| moved.start == self.start)
    }

    /// Whether its newest start has ended on its former node. Its present agent would run that start again.
    pub(crate) fn has_ended_before_move(&self) -> bool {
        self.moved_in_this_start().is_some_and(|moved| moved.passage == Passage::Ended)
    }

    /// Whether a report shows only how its agent receives the VM, and not what the guest does.
    pub(crate) fn is_about_arrival(&self, observed: &Observed) -> bool {
        let Some(moved) = self.moved_in_this_start().filter(|_| self.desired != Desired::Gone) else {
            return false;
        };
        let has_verdict =
            |it: &Observed| it.health.as_ref().is_some_and(|health| health.state != HealthState::Starting);
        let continues = observed.phase == Phase::Running
            && (observed.guest_ready || !self.observed.guest_ready)
            && (has_verdict(observed) || !has_verdict(&self.observed));
        let ends = matches!(observed.phase, Phase::Stopping | Phase::Stopped | Phase::Failed);
        match moved.passage {
            Passage::Ended => true,
            _ if moved.arrival != Arrival::Awaited => false,
            Passage::Restart => false,
            Passage::Live => !continues && !ends,
            Passage::Suspended => !continues,
        }
    }
}

impl State {
    /// Whether a report shows only the pause at the end of a live move, which users must not see.
    pub(crate) fn is_pause_of_move(&self, vm: &VmRecord, observed: &Observed) -> bool {
        let is_leaving =
            |record: &Arc<MoveRecord>| record.is_before_handover() && record.group.live == Some(vm.id);
        observed.phase == Phase::Paused && vm.inactive.is_none() && self.moving(vm.id).is_some_and(is_leaving)
    }

    /// The VMs of a move as they will be after its handover.
    pub(super) fn vms_on_target<'a>(&'a self, record: &'a MoveRecord) -> impl Iterator<Item = VmRecord> {
        record.stamps.iter().filter_map(|stamp| {
            let mut vm = VmRecord::clone(self.vm(stamp.id)?);
            (vm.node, vm.epoch) = (record.to, stamp.next_epoch);
            // A fork that has begun boots from its own disk, so its new placement does not name the snapshot.
            vm.fork = vm.fork.map(|fork| match fork.begun {
                None => Fork { epoch: vm.epoch, ..fork },
                Some(_) => fork,
            });
            if stamp.passage == Passage::Restart {
                (vm.start, vm.observed) = (vm.next_start(), Observed::nothing(vm.observed.start));
                (vm.upkeep.leaving, vm.upkeep.parked_since, vm.upkeep.withdrawal) = (None, 0, None);
                vm.running = None;
            }
            vm.former_nodes.retain(|node| *node != record.to);
            match stamp.passage {
                Passage::Live | Passage::Suspended if vm.start > 0 => vm.former_nodes.push(record.from),
                _ => vm.former_nodes.clear(),
            }
            vm.former_nodes.drain(..vm.former_nodes.len().saturating_sub(FORMER_NODES_MAX));
            vm.upkeep.started_after_drain = 0;
            vm.upkeep.avoid.retain(|node| *node != record.to);
            let (epoch, start, passage) = (vm.epoch, vm.start, stamp.passage);
            vm.upkeep.moved = Some(Moved { epoch, start, passage, arrival: Arrival::Awaited });
            Some(vm)
        })
    }

    /// The same for its volumes.
    pub(super) fn volumes_on_target<'a>(
        &'a self,
        record: &'a MoveRecord,
    ) -> impl Iterator<Item = VolumeRecord> {
        self.volumes_in_group(&record.group).map(|volume| {
            // The target's plan has this claim before the handover, so it follows the clock of the beginning.
            let next = volume.claim.saturating_add(1).max(record.created_at_ms);
            let claim = volume.storage.as_ref().map_or(0, |_| next);
            VolumeRecord { node: Some(record.to), claim, ..VolumeRecord::clone(volume) }
        })
    }

    pub(super) fn hand_group_over(&mut self, record: &MoveRecord) -> Result<Arc<MoveRecord>, MoveRefusal> {
        // A suspected node gets no lease, so the guest would stay paused there.
        if !self.node(record.to).is_some_and(|node| node.works()) {
            return Err(MoveRefusal::NodeAway(self.node_name(record.to)));
        }
        let vms: Vec<VmRecord> = self.vms_on_target(record).collect();
        let volumes: Vec<VolumeRecord> = self.volumes_on_target(record).collect();
        self.unreserve(record);
        for volume in volumes {
            self.put_volume(volume);
        }
        for vm in vms {
            self.replace_vm(vm);
        }
        self.pass_parts_on(record);
        // The agent has had this plan, which starts none of the group's guests. Requiring the newest one
        // could cost it its lease.
        self.give_away(record.from, record.from_generation);
        Ok(self.enter(record, MovePhase::HandedOver))
    }

    /// The parts of backups that have yet to be saved, each with its backup and position.
    pub(super) fn open_parts(&self) -> impl Iterator<Item = (BackupId, usize, &Part)> {
        self.busy_backups().filter(|backup| backup.phase == BackupPhase::Running).flat_map(|backup| {
            let parts = backup.parts.iter().enumerate().filter(|(_, part)| part.is_open());
            parts.map(|(position, part)| (backup.id, position, part))
        })
    }

    /// Lets the target save the parts of backups that have waited for the move.
    fn pass_parts_on(&mut self, record: &MoveRecord) {
        let waiting = self.open_parts().filter(|(_, _, part)| record.group.has(part.id));
        for (id, position) in waiting.map(|(id, position, _)| (id, position)).collect::<Vec<_>>() {
            self.pass_part_to(id, position, record.to);
        }
    }

    pub(super) fn note_arrival(&mut self, record: &MoveRecord, arrival: Arrival) {
        let ids: &[VmId] = if record.phase == MovePhase::HandedOver { &record.group.vms } else { &[] };
        for id in ids {
            self.set_arrival(*id, arrival);
        }
    }
}
