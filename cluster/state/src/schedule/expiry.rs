//! What the runs of a schedule have left, and its deletion when they expire.

use std::collections::BTreeSet;

use blixard_api::schedule::ScheduleKind;
use blixard_api::{BackupId, VmId};

use super::ScheduleRecord;
use crate::State;
use crate::backup::BackupChange;

/// The backup or the snapshots of a run that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunData {
    /// Identity of the run.
    pub id: VmId,
    /// When it began, in milliseconds of Unix time.
    pub at_ms: u64,
    /// It has all disks of the subject, and no damage is known.
    pub is_sound: bool,
    /// If it is not sound: the VMs and volumes that can still be restored from it.
    pub usable: Vec<VmId>,
    /// It is being restored, copied or checked.
    pub is_in_use: bool,
}

impl State {
    /// What this schedule has created and may remove, in the order of its runs. Backups in an earlier target
    /// do not count.
    pub fn run_data(&self, schedule: &ScheduleRecord, now_ms: u64) -> Vec<RunData> {
        if schedule.spec.kind == ScheduleKind::Backup {
            self.backups_of_schedule(schedule)
        } else {
            self.snapshots_of_schedule(schedule, now_ms)
        }
    }

    fn backups_of_schedule(&self, schedule: &ScheduleRecord) -> Vec<RunData> {
        let own = self.backups_of(&schedule.project, None).filter(|backup| {
            // A cluster that was restored from this one has schedules with the same ids.
            let is_own = backup.is_own() && backup.schedule.as_ref().is_some_and(|of| of.id == schedule.id);
            is_own && backup.has_data() && schedule.spec.target.as_ref() == Some(&backup.target)
        });
        own.map(|backup| {
            let is_partial = !backup.is_sound() && backup.damage.is_none();
            let saved = backup.parts.iter().filter(|part| is_partial && part.saved.is_some());
            RunData {
                id: backup.id.untyped(),
                at_ms: backup.created_at_ms,
                is_sound: backup.is_sound(),
                usable: saved.flat_map(|part| part.disks.iter().map(|it| it.id).chain([part.id])).collect(),
                is_in_use: self.is_being_restored(backup.id) || backup.is_being_checked(),
            }
        })
        .collect()
    }

    fn snapshots_of_schedule(&self, schedule: &ScheduleRecord, now_ms: u64) -> Vec<RunData> {
        let held = self.held_runs(&schedule.project, now_ms);
        // An agent tries a failed copy again, so that needs its original too.
        let unfinished = self.volumes_of(&schedule.project, None).filter(|volume| !volume.exists);
        let copied: BTreeSet<VmId> = unfinished.filter_map(|copy| Some(copy.copy_of.as_ref()?.id)).collect();
        let ended = schedule.snapshots.len().saturating_sub(schedule.active_run().map_or(0, |_| 1));
        let runs = schedule.snapshots.iter().take(ended).filter_map(|run| {
            let snapshots: Vec<_> = self.snapshots_of_run(&schedule.project, run).collect();
            let good = snapshots.iter().filter(|snapshot| snapshot.exists && snapshot.problem.is_none());
            let usable: Vec<VmId> = good.filter_map(|it| Some(it.copy_of.as_ref()?.id)).collect();
            let is_sound = run.complete && usable.len() == run.volumes.len();
            (!snapshots.is_empty()).then(|| RunData {
                id: run.id,
                at_ms: run.at_ms,
                is_sound,
                usable: if is_sound { Vec::new() } else { usable },
                is_in_use: held.contains(&run.id)
                    || snapshots.iter().any(|snapshot| copied.contains(&snapshot.id.untyped())),
            })
        });
        runs.collect()
    }

    /// Deletes the data of these runs. Returns false if the state has changed so that one of them must stay.
    pub(super) fn expire_runs(&mut self, schedule: &mut ScheduleRecord, runs: &[VmId], now_ms: u64) -> bool {
        if schedule.spec.keep.keeps_all() {
            return true;
        }
        let (all, wanted) = (self.run_data(schedule, now_ms), BTreeSet::from_iter(runs));
        let newest = all.iter().rfind(|run| run.is_sound).map(|run| run.id);
        let (stay, go): (Vec<_>, Vec<_>) = all
            .iter()
            .filter(|run| wanted.contains(&run.id))
            .partition(|run| run.is_in_use || Some(run.id) == newest);
        let go: BTreeSet<VmId> = go.into_iter().map(|run| run.id).collect();
        let mut is_done = stay.is_empty();
        if schedule.spec.kind == ScheduleKind::Backup {
            for id in go {
                is_done &=
                    self.change_backup(BackupId::from_untyped(id), &BackupChange::Delete, now_ms).is_ok();
            }
            return is_done;
        }
        for run in schedule.snapshots.extract_if(.., |run| go.contains(&run.id)) {
            for snapshot in self.snapshots_of_run(&schedule.project, &run).cloned().collect::<Vec<_>>() {
                self.delete_snapshot(&snapshot);
            }
        }
        is_done
    }
}
