//! Applies the steps of a move.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_agent_api::HostReport;
use blixard_api::{MoveId, ProjectStr, VmId, VolumeId};

use super::{
    Arrival, Group, MOVES_MAX, MoveCause, MoveCommand, MoveFailure, MoveMethod, MovePhase, MoveProgress,
    MoveRecord, MoveRefusal, NewMove, Passage, Stamp, Subject,
};
use crate::vm::running::SpecialStart;
use crate::{Answer, Command, Departure, Leaving, NodeId, Outcome, Refusal, State, VmRecord};

/// Longest reason of a failure that is recorded, in characters.
const REASON_MAX: usize = 512;

impl VmRecord {
    /// The number of its next placement on another node.
    pub(crate) fn next_epoch(&self) -> u64 {
        self.epoch.max(self.upkeep.spent_epoch).saturating_add(1)
    }

    /// Whether a move with the method `restart` stops it, or has stopped it.
    pub fn is_stopped_for_move(&self) -> bool {
        self.upkeep.leaving.is_some_and(|leaving| leaving.why == Departure::Moved)
    }
}

impl State {
    pub(crate) fn run_move(&mut self, command: &MoveCommand) -> Outcome {
        let known = |id: &MoveId| self.move_record(*id).cloned().ok_or(MoveRefusal::Unknown(*id));
        let record = match command {
            MoveCommand::Begin(new) => self.begin_move(new)?,
            MoveCommand::Progress { id, progress } => match known(id)? {
                old if old.phase == MovePhase::Failed || old.progress == *progress => old,
                old => self.put_move(MoveRecord { progress: *progress, ..MoveRecord::clone(&old) }),
            },
            MoveCommand::Measured { id, pause_us } => match known(id)? {
                old if old.phase == MovePhase::Failed || old.pause_us.is_some() => old,
                old => self.put_move(MoveRecord { pause_us: Some(*pause_us), ..MoveRecord::clone(&old) }),
            },
            MoveCommand::HandOver { id } => match known(id)? {
                old if old.phase == MovePhase::Copying => self.hand_group_over(&old)?,
                old if old.phase == MovePhase::Stopping => return Err(MoveRefusal::Stopping.into()),
                old => match &old.failure {
                    Some((_, reason)) => return Err(MoveRefusal::Failed(reason.clone()).into()),
                    None => old,
                },
            },
            MoveCommand::Arrived { id } => match known(id)? {
                old if old.phase == MovePhase::HandedOver => {
                    self.note_arrival(&old, Arrival::Confirmed);
                    self.enter(&old, MovePhase::Cleaning)
                }
                old => old,
            },
            MoveCommand::Unconfirmed { id } => match known(id)? {
                old if old.phase == MovePhase::HandedOver => self.leave_copy(&old),
                old => old,
            },
            MoveCommand::Cleaned { id } => match known(id)? {
                old if old.phase == MovePhase::Cleaning => {
                    self.give_away(old.from, old.from_generation);
                    self.enter(&old, MovePhase::Done)
                }
                old => old,
            },
            MoveCommand::Fail { id, reason, kind } => match known(id)? {
                old if old.is_before_handover() => self.fail_move(&old, *kind, reason),
                old if old.phase == MovePhase::Failed => old,
                old => return Err(MoveRefusal::HandedOver(self.node_name(old.to)).into()),
            },
        };
        Ok(Answer::Move(record))
    }

    /// Checks whether a move could begin now, and returns its group.
    ///
    /// # Errors
    /// What [`MoveCommand::Begin`] would be refused with.
    pub fn check_move(&self, new: &NewMove) -> Result<Group, Refusal> {
        let name = self.name_in(&new.project, new.subject).ok_or(MoveRefusal::NoSubject)?.to_owned();
        let group = self.group_with(new.subject, &new.with, new.force_restart)?;
        if new.to == group.node {
            return Err(MoveRefusal::Arrived { name, node: self.node_name(new.to) }.into());
        }
        let is_drained = self.node(group.node).is_some_and(|node| node.offer.drain_grace_ms.is_some());
        if new.cause == MoveCause::Drain && !is_drained {
            return Err(MoveRefusal::NotDrained(self.node_name(group.node)).into());
        }
        if let Some(reason) = group.reason.clone().filter(|_| !new.may_restart && !new.force_restart) {
            return Err(MoveRefusal::NeedsRestart { name, reason }.into());
        }
        if self.move_index.unfinished.len() >= MOVES_MAX {
            return Err(MoveRefusal::TooMany(MOVES_MAX).into());
        }
        self.check_move_target(&group, new.to)?;
        Ok(group)
    }

    fn name_in(&self, project: &ProjectStr, subject: Subject) -> Option<&str> {
        let (its_project, name) = match subject {
            Subject::Vm(id) => self.vm(id).map(|vm| (&vm.project, &vm.name))?,
            Subject::Volume(id) => self.volume(id).map(|volume| (&volume.project, &volume.name))?,
        };
        (its_project == project).then_some(name.as_str())
    }

    fn begin_move(&mut self, new: &NewMove) -> Result<Arc<MoveRecord>, Refusal> {
        if let Some(known) = self.move_record(new.id) {
            let is_same = known.project == new.project && known.subject == new.subject;
            return if is_same { Ok(Arc::clone(known)) } else { Err(MoveRefusal::IdTaken(new.id).into()) };
        }
        let group = self.check_move(new)?;
        let restarts = group.method == MoveMethod::Restart;
        let stamp = |vm: &Arc<VmRecord>| {
            let passage = match vm.passage_with(new.force_restart)? {
                Passage::Live if restarts => Passage::Restart,
                passage => passage,
            };
            let VmRecord { id, generation, epoch, start, .. } = **vm;
            Ok(Stamp { id, generation, epoch, next_epoch: vm.next_epoch(), start, passage })
        };
        let record = MoveRecord {
            id: new.id,
            project: new.project.clone(),
            subject: new.subject,
            name: self.name_in(&new.project, new.subject).unwrap_or_default().to_owned(),
            from: group.node,
            to: new.to,
            cause: new.cause,
            phase: MovePhase::Stopping,
            progress: MoveProgress::default(),
            failure: None,
            verify: new.verify,
            created_at_ms: self.now_ms,
            ended_at_ms: None,
            pause_us: None,
            from_generation: 0,
            to_generation: 0,
            revision: self.revision,
            reserves: new.reserves,
            ended_revision: 0,
            stamps: self.vms_in_group(&group).map(stamp).collect::<Result<_, MoveRefusal>>()?,
            volume_stamp: self.volume_stamp(&group),
            plan_bytes: self.plan_bytes_of(&group),
            returned: BTreeSet::new(),
            group,
        };
        for stamp in record.stamps.iter().filter(|stamp| stamp.passage == Passage::Restart) {
            self.stop_for_move(stamp.id, new.grace_ms);
        }
        self.reserve(&record);
        let phase = if self.is_stopping(&record) { MovePhase::Stopping } else { MovePhase::Copying };
        Ok(self.enter(&record, phase))
    }

    pub(super) fn volume_stamp(&self, group: &Group) -> u64 {
        let counters = self.volumes_in_group(group).flat_map(|it| [it.generation, it.size_mib, it.claim]);
        counters.fold(0, u64::wrapping_add)
    }

    /// The VM is parked like an evicted one, so nothing takes its stop for the end of its work.
    fn stop_for_move(&mut self, id: VmId, grace_ms: Option<u64>) {
        let Ok(mut vm) = self.changeable(id, None) else { return };
        let grace_ms = vm.spec.grace_ms(grace_ms);
        self.withdraw(&mut vm, grace_ms);
        vm.upkeep.leaving = Some(Leaving { why: Departure::Moved, grace_ms, released: false });
        self.note_departure(&mut vm);
        self.put_vm(vm);
    }

    /// Whether a guest has yet to shut down.
    pub(super) fn is_stopping(&self, record: &MoveRecord) -> bool {
        self.vms_in_group(&record.group).any(|vm| vm.is_stopped_for_move() && !vm.is_parked())
    }

    /// Stores a move with another phase. Both plans show each phase.
    pub(super) fn enter(&mut self, record: &MoveRecord, phase: MovePhase) -> Arc<MoveRecord> {
        let mut record = MoveRecord { phase, ..record.clone() };
        record.from_generation = self.touch_plan(record.from);
        // A new plan also makes the target's agent report again what the state has ignored until its arrival.
        record.to_generation = self.touch_plan(record.to);
        if phase.has_ended() {
            (record.ended_at_ms, record.ended_revision) = (Some(self.now_ms), self.revision);
            record.stamps.clear();
        }
        // The views of VMs show their moves.
        for id in &record.group.vms {
            if self.vms.contains_key(id) {
                self.vms.mark(*id);
            }
        }
        self.put_move(record)
    }

    pub(super) fn fail_move(&mut self, record: &MoveRecord, kind: MoveFailure, why: &str) -> Arc<MoveRecord> {
        self.unreserve(record);
        for stamp in &record.stamps {
            self.start_at_source(stamp.id);
            self.spend_epoch(stamp.id, stamp.next_epoch);
        }
        if record.cause == MoveCause::Resume {
            self.note_failed_resumption(record.subject.id(), record.to, kind, why);
        }
        let failure = Some((kind, why.chars().take(REASON_MAX).collect()));
        self.enter(&MoveRecord { failure, ..record.clone() }, MovePhase::Failed)
    }

    /// Lets a VM run again that was stopped for a failed move. It has kept its room and its volumes.
    fn start_at_source(&mut self, id: VmId) {
        let Some(mut vm) = self.changeable(id, None).ok().filter(VmRecord::is_stopped_for_move) else {
            return;
        };
        let grace_ms = vm.upkeep.leaving.take().map(|leaving| leaving.grace_ms);
        vm.upkeep.parked_since = 0;
        // Until the end of a withdrawal, no plan has asked the guest to stop.
        if vm.upkeep.withdrawal.take().is_none() || vm.observed.start != vm.start {
            self.begin_next_start(&mut vm);
            vm.special = Some(SpecialStart { start: vm.start, rescue: false, grace_ms });
        }
        self.put_vm(vm);
    }

    /// The commands for the moves that a report shows to have arrived, to lack data, or to be cleaned up.
    pub fn move_news(&self, node: NodeId, report: &HostReport) -> Vec<Command> {
        let has_copy = |record: &MoveRecord| {
            let left: BTreeSet<VmId> = record.left_behind().collect();
            let volumes = report.volumes.iter().map(|volume| volume.id.untyped());
            report.vms.iter().map(|vm| vm.vm).chain(volumes).any(|id| left.contains(&id))
        };
        let news = self.moves_on(node).filter_map(|record| {
            let (id, generation) = (record.id, report.generation.0);
            if record.phase == MovePhase::HandedOver && record.to == node {
                let has_plan = generation >= record.to_generation;
                (has_plan && !report.arriving.contains(&id)).then(|| self.arrival_news(record, report))?
            } else {
                let is_due = record.phase == MovePhase::Cleaning && record.from == node;
                let is_clean = is_due && generation >= record.from_generation && !has_copy(record);
                is_clean.then_some(MoveCommand::Cleaned { id })
            }
        });
        news.map(Command::Move).collect()
    }

    /// Whether the state has this VM or volume on a node.
    pub(crate) fn is_on(&self, id: VmId, node: NodeId) -> bool {
        self.vm(id).is_some_and(|vm| vm.node == node)
            || self.volume(VolumeId::from_untyped(id)).is_some_and(|volume| volume.node == Some(node))
    }
}
