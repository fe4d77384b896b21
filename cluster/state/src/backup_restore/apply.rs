//! Begins, stages and ends restores. `swap.rs` puts their VMs and volumes in place.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::backup_restore::RestorePhase;
use blixard_api::placement::OnNodeLoss;
use blixard_api::storage::{LOCAL, disk_name};
use blixard_api::vm::{Desired, Phase, VmSpec};
use blixard_api::{ProjectStr, VolumeId};

use super::{
    BackupRestoreCommand, BackupRestoreRecord, BackupRestoreRefusal, ITEMS_MAX, RestoreChange, RestoreItem,
    Stage, StagedVm,
};
use crate::table::Record;
use crate::vm::apply::Content;
use crate::{Answer, NO_NETWORK, NewVolume, Outcome, Refusal, State, VolumeCommand};

/// Most restores of one project that have not ended, and most ended ones that it keeps.
const ACTIVE_MAX: usize = 32;
const ENDED_MAX: usize = 32;
/// Most restores of all projects.
const ALL_MAX: usize = 10_000;
/// Most notes or problems of one restore, and most characters of each.
const TEXTS_MAX: usize = 100;
const TEXT_MAX: usize = 1000;
/// The least memory of a VM. A staged VM never runs, but its size counts for the quota.
const STAGED_MEMORY_MIB: u32 = 32;

/// Adds texts to the notes or the problems of a restore.
pub(super) fn add_texts<'a>(known: &mut Vec<String>, more: impl IntoIterator<Item = &'a String>) {
    for text in more {
        let text = match known.len() {
            ..TEXTS_MAX => text.chars().take(TEXT_MAX).collect(),
            TEXTS_MAX => "there is more, which is not listed".to_owned(),
            _ => return,
        };
        if !known.contains(&text) {
            known.push(text);
        }
    }
}

/// The request for the volume of an item.
pub(super) fn new_volume(project: &ProjectStr, item: &RestoreItem, size_mib: u64) -> NewVolume {
    let has_data = item.disk.is_some();
    NewVolume {
        id: VolumeId::from_untyped(item.id),
        project: project.to_owned(),
        name: if has_data { item.staged_name() } else { item.name.clone() },
        size_mib: Some(size_mib),
        node: has_data.then_some(item.node),
        labels: Default::default(),
        copy_of: None,
        snapshot: false,
        import: has_data,
        shared: false,
        kept: false,
        grows: false,
        replace: false,
        standby_ms: None,
        storage: Some(item.storage.clone().unwrap_or_else(|| LOCAL.to_owned())),
    }
}

impl State {
    pub(crate) fn run_backup_restore(&mut self, command: &BackupRestoreCommand, now_ms: u64) -> Outcome {
        if !matches!(command.change, RestoreChange::Stage(_) | RestoreChange::Swap(_)) {
            return self.rehearse_backup_restore(command, now_ms);
        }
        // These make many changes, of which the last may be refused. The copy shares all records.
        let mut changed = self.clone();
        let answer = changed.rehearse_backup_restore(command, now_ms)?;
        *self = changed;
        Ok(answer)
    }

    /// Applies a command to a copy of the state.
    ///
    /// # Errors
    /// Its refusal. The copy may be partly changed then, and must be discarded.
    pub fn rehearse_backup_restore(&mut self, command: &BackupRestoreCommand, now_ms: u64) -> Outcome {
        use RestorePhase::{Cancelled, Complete, Downloading, Failed, Finishing, Incomplete, Preparing};
        let BackupRestoreCommand { project, id, change } = command;
        let mut record = match (self.backup_restore(project, *id), change) {
            (None, RestoreChange::Begin(new)) => return self.begin_backup_restore(new, now_ms),
            (None, _) => return Err(BackupRestoreRefusal::Unknown(id.to_string()).into()),
            (Some(known), _) => known.as_ref().clone(),
        };
        match (change, record.phase) {
            (RestoreChange::Begin(new), _) if new.request == record.request => return Ok(Answer::Done),
            (RestoreChange::Begin(_), _) => return Err(BackupRestoreRefusal::IdTaken(*id).into()),
            (RestoreChange::Stage(stage), Preparing) => {
                self.stage(&record, stage, now_ms)?;
                add_texts(&mut record.notes, &stage.notes);
                record.phase = Downloading;
                record.progress.clear();
            }
            (RestoreChange::Progress(node, bytes), Preparing | Downloading) => {
                record.progress.insert(*node, *bytes);
            }
            (RestoreChange::Damaged(item, text), Downloading) => {
                record.damaged.insert(*item);
                add_texts(&mut record.problems, [text]);
            }
            (RestoreChange::Swap(swap), Downloading) => {
                return self.swap(record, swap, now_ms).map(|()| Answer::Done);
            }
            (RestoreChange::Finish(problems), Finishing) => {
                add_texts(&mut record.problems, problems);
                let phase = if record.problems.is_empty() { Complete } else { Incomplete };
                return self.end_backup_restore(record, phase, now_ms);
            }
            (RestoreChange::Fail(seen, problem), Preparing | Downloading) if *seen == record.phase => {
                record.problems.clear();
                add_texts(&mut record.problems, [problem]);
                return self.end_backup_restore(record, Failed, now_ms);
            }
            (RestoreChange::Cancel, Preparing | Downloading) => {
                record.problems.clear();
                return self.end_backup_restore(record, Cancelled, now_ms);
            }
            (RestoreChange::Cancel, Cancelled) | (RestoreChange::Fail(..), _) => return Ok(Answer::Done),
            (_, phase) => return Err(BackupRestoreRefusal::Phase(phase).into()),
        }
        self.backup_restores.put(record);
        Ok(Answer::Done)
    }

    fn begin_backup_restore(&mut self, new: &BackupRestoreRecord, now_ms: u64) -> Outcome {
        if !self.backup(new.backup).is_some_and(|backup| backup.project == new.project && backup.has_data()) {
            return Err(BackupRestoreRefusal::NoData.into());
        }
        let active: Vec<_> = self.backup_restores_of(&new.project).filter(|it| it.is_active()).collect();
        for (count, most, what) in [
            (new.items.len(), ITEMS_MAX, "VMs and volumes in one restore"),
            (active.len() + 1, ACTIVE_MAX, "restores at the same time in a project"),
            (self.active_backup_restores().count() + 1, ALL_MAX / 2, "restores at the same time"),
        ] {
            if count > most {
                return Err(BackupRestoreRefusal::TooMany(format!("{most} {what}")).into());
            }
        }
        let wanted: BTreeSet<_> = new.items.iter().map(RestoreItem::restored_as).collect();
        for other in active {
            if let Some(subject) =
                other.items.iter().map(RestoreItem::restored_as).find(|it| wanted.contains(it))
            {
                return Err(BackupRestoreRefusal::Busy { subject, restore: other.request.id }.into());
            }
        }
        let mut record = BackupRestoreRecord {
            revision: self.revision,
            phase: RestorePhase::Preparing,
            created_at_ms: now_ms,
            ended_at_ms: None,
            problems: Vec::new(),
            notes: Vec::new(),
            ..new.clone()
        };
        add_texts(&mut record.problems, &new.problems);
        add_texts(&mut record.notes, &new.notes);
        self.backup_restores.put(record);
        Ok(Answer::Done)
    }

    fn stage(&mut self, record: &BackupRestoreRecord, stage: &Stage, now_ms: u64) -> Result<(), Refusal> {
        for item in record.items.iter() {
            if self.has_disk_id(item.id) {
                return Err(Refusal::IdTaken(item.id));
            }
            if let Some(vm) = stage.vms.get(&item.id) {
                self.stage_vm(&record.project, item, vm, now_ms)?;
            } else if let Some(size_mib) = stage.volumes.get(&item.id) {
                let new = new_volume(&record.project, item, *size_mib);
                self.run_volume(&VolumeCommand::Create(Box::new(new)), now_ms)?;
            }
        }
        Ok(())
    }

    fn stage_vm(
        &mut self,
        project: &ProjectStr,
        item: &RestoreItem,
        staged: &StagedVm,
        now_ms: u64,
    ) -> Outcome {
        let mut spec = VmSpec {
            memory_mib: STAGED_MEMORY_MIB,
            disk_mib: staged.disk_mib,
            storage: item.own_volume.and(item.storage.clone()),
            network: Some(NO_NETWORK.to_owned()),
            ..VmSpec::of_image(&staged.pins.image.digest.to_string())
        };
        spec.placement.on_node_loss = OnNodeLoss::Wait;
        let name = item.staged_name();
        self.check_new(project, &name, &spec)?;
        self.node(item.node).ok_or(Refusal::NoNode(item.node))?;
        if let Some(id) = item.own_volume {
            let (name, node) = (disk_name(item.id), Some(item.node));
            let new = NewVolume { id, name, node, ..new_volume(project, item, staged.disk_mib) };
            self.run_volume(&VolumeCommand::Create(Box::new(new)), now_ms)?;
        } else {
            self.check_disk(item.node, staged.disk_mib, 0)?;
        }
        let content = Content { spec, pins: staged.pins.clone(), workload: None, health: None };
        let mut vm = content.vm(item.id, project, &name, item.node, now_ms);
        (vm.start, vm.desired, vm.observed.phase) = (0, Desired::Stopped, Phase::Stopped);
        self.configure_vm(&mut vm);
        self.fits_plan(&vm, item.node)?;
        self.add_vm(vm)
    }

    fn end_backup_restore(
        &mut self,
        mut record: BackupRestoreRecord,
        phase: RestorePhase,
        now_ms: u64,
    ) -> Outcome {
        // If this state is itself from a backup, the hosts may have completed the restore long ago.
        if record.phase == RestorePhase::Downloading && !self.is_before_recovery(record.revision) {
            for item in record.items.iter() {
                // Nothing can use them, so their removal is not refused.
                if self.staged_vm(&record.project, item).is_some() {
                    self.delete_vm(item.id, true, None).ok();
                } else if let Some(id) = self.staged_volume(&record.project, item).map(|volume| volume.id) {
                    self.run_volume(
                        &VolumeCommand::Delete { id, snapshots: false, if_generation: None },
                        now_ms,
                    )
                    .ok();
                }
            }
        }
        if matches!(phase, RestorePhase::Failed | RestorePhase::Cancelled) {
            record.notes.clear();
        }
        (record.phase, record.ended_at_ms) = (phase, Some(now_ms));
        (record.items, record.services, record.author) = (Arc::default(), Vec::new(), Default::default());
        self.forget_old_restores(&record.project);
        self.backup_restores.put(record);
        Ok(Answer::Done)
    }

    /// Makes room for another restore that has ended.
    fn forget_old_restores(&mut self, project: &ProjectStr) {
        let ended = || self.backup_restores.values().filter(|record| !record.is_active());
        let is_full = ended().filter(|record| record.project == project).count() >= ENDED_MAX;
        let candidates = ended().filter(|record| !is_full || record.project == project);
        let oldest = candidates.min_by_key(|record| record.ended_at_ms).map(|record| record.key());
        if let Some(key) = oldest.filter(|_| is_full || self.backup_restores.len() >= ALL_MAX) {
            self.backup_restores.remove(&key);
        }
    }
}
