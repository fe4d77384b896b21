//! Moves of VMs and volumes from one node to another, with their data.
//!
//! * `group`: what moves together, and by which method
//! * `target`: which nodes can take a group, and the room that a move reserves there
//! * `command`, `refusal`, `apply`: the steps of a move
//! * `follow`: what any other command means for unfinished moves
//! * `handover`: the one command that gives a group to its target, and which reports count after it
//! * `evidence`: whether the target has the data, so that the source may delete its copy
//! * `resume`: moves that take saved memory to a node on which it can run
//! * `plan`: what the agents of source and target get
//! * `events`, `invariants`: the parts of `crate::events` and `crate::invariants` about moves

mod apply;
mod command;
pub(crate) mod events;
mod evidence;
mod follow;
mod group;
mod handover;
pub(crate) mod invariants;
pub(crate) mod plan;
mod refusal;
mod resume;
mod target;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use blixard_api::moves::{MoveCause, MoveFailure, MoveMethod, MovePhase, MoveProgress};
use blixard_api::schedule::ScheduleKind;
use blixard_api::watch::Kind;
use blixard_api::{MoveId, ProjectName, VmId, VolumeId};
use serde::{Deserialize, Serialize};

pub use self::command::{MoveCommand, NewMove};
pub use self::group::{Group, Passage, Ties};
pub use self::handover::{Arrival, Moved};
pub use self::refusal::MoveRefusal;
use crate::backup::Part;
use crate::changes::Item;
use crate::schedule::ScheduleRecord;
use crate::table::{Record, is_zero, owns};
use crate::{NodeId, State};

owns!(MoveRecord);

/// Maximum number of unfinished moves in the cluster. Each command looks at all of them.
pub const MOVES_MAX: usize = 256;
/// How many complete moves are kept, and how many failed ones.
pub const ENDED_MAX: usize = 500;

/// What a move was requested for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// A VM.
    Vm(VmId),
    /// A named volume.
    Volume(VolumeId),
}

impl Subject {
    /// The id under which agents know it.
    pub fn id(self) -> VmId {
        match self {
            Self::Vm(id) => id,
            Self::Volume(id) => id.untyped(),
        }
    }
}

/// A VM of a group as it was when the move began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    id: VmId,
    generation: u64,
    epoch: u64,
    /// Its placement on the target.
    next_epoch: u64,
    start: u64,
    passage: Passage,
}

/// A move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRecord {
    /// Identity.
    pub id: MoveId,
    /// Project of its group.
    pub project: ProjectName,
    /// What it was requested for.
    pub subject: Subject,
    /// Name of that VM or volume when the move began.
    pub name: String,
    /// The source.
    pub from: NodeId,
    /// The target.
    pub to: NodeId,
    /// What moves.
    pub group: Group,
    /// Why the move was started.
    pub cause: MoveCause,
    /// How far it has come.
    pub phase: MovePhase,
    /// What it has copied.
    pub progress: MoveProgress,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<(MoveFailure, String)>,
    /// The nodes compare checksums in the pause.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verify: bool,
    /// When it began, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it ended, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// How long the live guest was paused, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_us: Option<u64>,
    /// Generation of the source's first plan with the present phase.
    pub from_generation: u64,
    /// Generation of the target's first plan with the present phase.
    pub to_generation: u64,
    /// The revision at which it began.
    pub revision: u64,
    /// See [`NewMove::reserves`].
    #[serde(default)]
    pub reserves: u16,
    /// The revision at which it ended; 0 until then.
    #[serde(default, skip_serializing_if = "is_zero")]
    ended_revision: u64,
    /// The VMs of the group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    stamps: Vec<Stamp>,
    /// A number that rises with each change of a volume of the group.
    volume_stamp: u64,
    /// Most bytes that the group adds to the target's plan.
    plan_bytes: u64,
    /// The ids of the group that are on the source again since the handover. Its plan must not delete them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    returned: BTreeSet<VmId>,
}

impl Record for MoveRecord {
    type Key = MoveId;

    fn key(&self) -> MoveId {
        self.id
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Item::named(Kind::Move, &self.project, &self.id)
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.move_index.add(self);
    }
}

impl MoveRecord {
    /// Whether the source has the group, so that the move can still fail.
    pub fn is_before_handover(&self) -> bool {
        matches!(self.phase, MovePhase::Stopping | MovePhase::Copying)
    }

    /// Whether the source has given the group away, and has yet to delete its copy.
    fn has_departed(&self) -> bool {
        matches!(self.phase, MovePhase::HandedOver | MovePhase::Cleaning)
    }

    /// Whether it keeps its group from other moves. A lost source never finishes its cleaning.
    fn holds_group(&self) -> bool {
        self.is_before_handover() || self.phase == MovePhase::HandedOver
    }

    /// The VMs and local volumes of which the source has a copy after the handover.
    fn left_behind(&self) -> impl Iterator<Item = VmId> + '_ {
        let volumes = self.group.volumes.iter().map(|id| id.untyped());
        self.group.vms.iter().copied().chain(volumes).filter(|id| !self.returned.contains(id))
    }
}

/// What the state derives from moves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MoveIndex {
    /// Unfinished moves.
    unfinished: BTreeSet<MoveId>,
    /// The same under their source and under their target.
    by_node: BTreeSet<(NodeId, MoveId)>,
    /// The VMs and volumes that moves hold, each with its move.
    members: BTreeSet<(VmId, MoveId)>,
    /// Complete moves by the revision of their end.
    done: BTreeSet<(u64, MoveId)>,
    /// The same for failed moves.
    failed: BTreeSet<(u64, MoveId)>,
}

impl MoveIndex {
    fn add(&mut self, record: &MoveRecord) {
        if record.phase.has_ended() {
            let ended = if record.phase == MovePhase::Done { &mut self.done } else { &mut self.failed };
            ended.insert((record.ended_revision, record.id));
            return;
        }
        self.unfinished.insert(record.id);
        self.by_node.extend([(record.from, record.id), (record.to, record.id)]);
        if record.holds_group() {
            self.members.extend(record.group.ids().map(|id| (id, record.id)));
        }
    }

    fn remove(&mut self, record: &MoveRecord) {
        self.done.remove(&(record.ended_revision, record.id));
        self.failed.remove(&(record.ended_revision, record.id));
        self.unfinished.remove(&record.id);
        self.by_node.remove(&(record.from, record.id));
        self.by_node.remove(&(record.to, record.id));
        for id in record.group.ids() {
            self.members.remove(&(id, record.id));
        }
    }

    /// The oldest ended move beyond the limit.
    fn excess(&self) -> Option<MoveId> {
        let full = [&self.done, &self.failed].into_iter().find(|ended| ended.len() > ENDED_MAX)?;
        full.first().map(|(_, id)| *id)
    }
}

/// The ids that a set of pairs has for one key.
pub(crate) fn ids_of<K: Ord + Copy>(
    set: &BTreeSet<(K, MoveId)>,
    key: K,
) -> impl Iterator<Item = MoveId> + '_ {
    set.range((key, MoveId::from_u128(0))..=(key, MoveId::from_u128(u128::MAX))).map(|(_, id)| *id)
}

impl State {
    /// All unfinished moves and the newest ended ones, in order of id.
    pub fn moves(&self) -> impl Iterator<Item = &Arc<MoveRecord>> {
        self.moves.values()
    }

    /// A move.
    pub fn move_record(&self, id: MoveId) -> Option<&Arc<MoveRecord>> {
        self.moves.get(&id)
    }

    /// The moves that have not ended, in order of id.
    pub fn unfinished_moves(&self) -> impl Iterator<Item = &Arc<MoveRecord>> {
        self.move_index.unfinished.iter().filter_map(|id| self.moves.get(id))
    }

    /// The unfinished moves from and to a node, in order of id.
    pub fn moves_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<MoveRecord>> {
        ids_of(&self.move_index.by_node, node).filter_map(|id| self.moves.get(&id))
    }

    /// The move of a VM or volume, until the target has confirmed its arrival.
    pub fn moving(&self, id: VmId) -> Option<&Arc<MoveRecord>> {
        ids_of(&self.move_index.members, id).find_map(|id| self.moves.get(&id))
    }

    /// Whether the runs and the retention of a schedule wait, because they would make a move fail.
    pub fn waits_for_move(&self, schedule: &ScheduleRecord) -> bool {
        let has_moves = || self.unfinished_moves().any(|record| record.project == schedule.project);
        // A backup begins, and its parts wait.
        schedule.spec.kind != ScheduleKind::Backup
            && has_moves()
            && self.backup_members(&schedule.project, &schedule.spec.subject).is_ok_and(|members| {
                let volumes = members.volumes.iter().map(|volume| volume.id.untyped());
                members.vms.iter().map(|vm| vm.id).chain(volumes).any(|id| self.moving(id).is_some())
            })
    }

    /// Whether a part of a backup waits, because agents copy no disk while it moves.
    pub fn is_part_moving(&self, part: &Part) -> bool {
        part.disks.iter().map(|disk| disk.id).chain([part.id]).any(|id| self.moving(id).is_some())
    }

    fn put_move(&mut self, record: MoveRecord) -> Arc<MoveRecord> {
        if let Some(before) = self.moves.get(&record.id) {
            self.move_index.remove(before);
        }
        let record = self.moves.put(record);
        self.move_index.add(&record);
        if let Some(oldest) = self.move_index.excess().and_then(|id| self.moves.remove(&id)) {
            self.move_index.remove(&oldest);
        }
        self.hold_room_on(record.from);
        record
    }
}
