//! Applies commands about backups.

use blixard_api::backup::{BackupCheck, BackupPhase, BytesDone};
use blixard_api::{BackupId, ProjectStr};

use super::{
    BackupChange, BackupCommand, BackupRecord, BackupRefusal, NewBackup, PARTS_MAX, PROJECT_PARTS_MAX,
    PartOutcome, RUNNING_MAX, RecoveryKeyRecord,
};
use crate::schedule::held_reason;
use crate::{Answer, NodeId, Outcome, State};

/// Longest stored reason in characters.
const REASON_MAX: usize = 1_000;

pub(crate) fn shortened(reason: &str) -> String {
    reason.chars().take(REASON_MAX).collect()
}

impl BackupRecord {
    /// Ends a backup without open parts.
    pub fn end(&mut self, manifest: Result<String, String>, now_ms: u64) {
        let are_all_removed = self.parts.iter().all(|part| part.removed);
        let counted = self.parts.iter().filter(|part| !part.removed || are_all_removed);
        let mut failed = counted.filter_map(|part| Some((&part.subject, part.problem.as_ref()?)));
        let of_parts = failed.next().map(|(subject, problem)| match (failed.count(), self.parts.len()) {
            (_, 1) => problem.clone(),
            (0, _) => format!("{subject} has failed: {problem}"),
            (more, _) => format!("{subject} and {more} more have failed: {problem}"),
        });
        (self.phase, self.problem, self.manifest) = match (manifest, of_parts) {
            (Ok(id), None) => (BackupPhase::Complete, None, Some(id)),
            (Ok(id), problem) => (BackupPhase::Incomplete, problem, Some(id)),
            (Err(reason), problem) => (BackupPhase::Failed, problem.or(Some(shortened(&reason))), None),
        };
        self.ended_at_ms = Some(now_ms);
    }
}

impl State {
    pub(crate) fn run_backup(&mut self, command: &BackupCommand, now_ms: u64) -> Outcome {
        match command {
            BackupCommand::NameKey { name, lost } => {
                if self.recovery_key() == lost.as_deref() && self.backup_targets.is_empty() {
                    self.recovery_key.put(RecoveryKeyRecord { name: name.clone(), fetched: false });
                }
            }
            BackupCommand::KeyFetched { name } => {
                if let Some(key) = self.recovery_key.edit_if(&(), |key| key.name == *name) {
                    key.fetched = true;
                }
            }
            BackupCommand::PutTarget { name, place, sealed, default, read_only } => {
                self.put_target(name, (place, sealed), (*default, *read_only), now_ms)?;
            }
            BackupCommand::DeleteTarget { name } => self.delete_target(name)?,
            BackupCommand::Tend { name } => {
                let target = self.backup_targets.edit(name.clone());
                target.ok_or_else(|| BackupRefusal::NoTarget(name.clone()))?.tended_at_ms = 0;
            }
            BackupCommand::Tended { name, problem } => {
                if let Some(target) = self.backup_targets.edit(name.clone()) {
                    (target.tended_at_ms, target.problem) = (now_ms, problem.as_deref().map(shortened));
                }
            }
            BackupCommand::Listed { target, found, gone } => self.record_listing(target, found, gone)?,
            BackupCommand::Create(new) => self.create_backup(new, now_ms)?,
            BackupCommand::Change { id, change } => self.change_backup(*id, change, now_ms)?,
        }
        Ok(Answer::Done)
    }

    /// Begins a backup, unless it exists already.
    pub(crate) fn create_backup(&mut self, new: &NewBackup, now_ms: u64) -> Result<(), BackupRefusal> {
        let NewBackup { id, project, subject, target, schedule } = new;
        if let Some(known) = self.backups.get(id) {
            let is_same = known.project == *project && known.subject == *subject;
            return if is_same { Ok(()) } else { Err(BackupRefusal::IdTaken(*id)) };
        }
        let (mut parts, held) = (self.parts_of(project, subject)?, self.held_disks(project, now_ms));
        for part in parts.iter_mut().filter(|part| held.contains(&part.id)) {
            part.problem = Some(held_reason(&part.subject));
        }
        let target = self.writable_target(target.as_deref())?.name.clone();
        self.check_room_for_parts(project, parts.len())?;
        let running = self.busy_backups().filter(|it| it.project == *project && it.ended_at_ms.is_none());
        if running.count() >= RUNNING_MAX {
            return Err(BackupRefusal::TooMany { limit: RUNNING_MAX, what: "running backups".into() });
        }
        self.put_backup(BackupRecord {
            id: *id,
            project: project.clone(),
            target,
            subject: subject.clone(),
            schedule: schedule.clone(),
            cluster: None,
            phase: BackupPhase::Running,
            created_at_ms: now_ms,
            ended_at_ms: None,
            parts,
            manifest: None,
            problem: None,
            damage: None,
            check: None,
            purges: false,
        });
        self.gather_parts(*id);
        Ok(())
    }

    fn check_room_for_parts(&self, project: &ProjectStr, more: usize) -> Result<(), BackupRefusal> {
        let (own, all) = self.backup_index.count_parts(project);
        for (count, limit, of) in [(own, PROJECT_PARTS_MAX, "a project"), (all, PARTS_MAX, "the cluster")] {
            if count.saturating_add(more) > limit {
                let what = format!("VMs and volumes in the backups of {of}");
                return Err(BackupRefusal::TooMany { limit, what });
            }
        }
        Ok(())
    }

    /// Whether a manifest says more about its backup than the state. A restored state may be from before the
    /// end of that backup.
    pub fn is_unlisted(&self, target: &str, project: &ProjectStr, id: BackupId) -> bool {
        self.backup(id).is_none_or(|known| {
            let has_no_manifest = matches!(known.phase, BackupPhase::Running | BackupPhase::Failed);
            has_no_manifest && known.target == target && known.project == project
        })
    }

    fn record_listing(
        &mut self,
        target: &str,
        found: &[BackupRecord],
        gone: &[BackupId],
    ) -> Result<(), BackupRefusal> {
        self.backup_target(Some(target))?;
        let new: Vec<_> =
            found.iter().filter(|it| it.has_data() && self.is_unlisted(target, &it.project, it.id)).collect();
        if let Some(first) = new.first() {
            self.check_room_for_parts(&first.project, new.iter().map(|it| it.parts.len().max(1)).sum())?;
        }
        for backup in new {
            self.put_backup(BackupRecord { target: target.to_owned(), ..backup.clone() });
        }
        for id in gone {
            let is_listed = self.backup(*id).is_some_and(|it| it.target == target && it.has_data());
            if is_listed && !self.is_being_restored(*id) {
                self.forget_backup(*id);
            }
        }
        Ok(())
    }

    /// Changes a backup.
    pub(crate) fn change_backup(
        &mut self,
        id: BackupId,
        change: &BackupChange,
        now_ms: u64,
    ) -> Result<(), BackupRefusal> {
        let known = self.backups.get(&id).ok_or_else(|| BackupRefusal::Unknown(id.to_string()))?;
        let (is_running, is_deleting) =
            (known.phase == BackupPhase::Running, known.phase == BackupPhase::Deleting);
        match change {
            BackupChange::Part { position, outcome } if is_running => {
                self.report_part(id, *position, outcome)
            }
            BackupChange::Gather if is_running => self.gather_parts(id),
            BackupChange::End { manifest } if is_running && !known.parts.iter().any(super::Part::is_open) => {
                self.edit_backup(id, |backup| backup.end(manifest.clone(), now_ms));
            }
            BackupChange::Check if !known.has_data() => {
                return Err(BackupRefusal::NoData(known.phase.to_string()));
            }
            BackupChange::Check if !known.is_being_checked() => {
                self.edit_backup(id, |backup| backup.check = Some(BackupCheck::default()));
            }
            BackupChange::Checking(progress) if known.is_being_checked() => {
                if let Some(check) = self.backups.edit(id).and_then(|backup| backup.check.as_mut()) {
                    check.progress = *progress;
                }
            }
            BackupChange::Checked { damage } if known.is_being_checked() => self.edit_backup(id, |backup| {
                let check = backup.check.get_or_insert_default();
                check.ended_at_ms = Some(now_ms);
                match damage {
                    Ok(damage) => backup.damage = damage.as_deref().map(shortened),
                    Err(reason) => check.problem = Some(shortened(reason)),
                }
            }),
            BackupChange::Delete | BackupChange::Purge if self.is_being_restored(id) => {
                return Err(BackupRefusal::Restoring);
            }
            BackupChange::Delete | BackupChange::Purge if self.is_read_only(&known.target) => {
                return Err(BackupRefusal::ReadOnly(known.target.clone()));
            }
            BackupChange::Delete | BackupChange::Purge => self.edit_backup(id, |backup| {
                backup.purges |= *change == BackupChange::Purge;
                (backup.phase, backup.problem) = (BackupPhase::Deleting, None);
                backup.ended_at_ms.get_or_insert(now_ms);
            }),
            BackupChange::NotDeleted(reason) if is_deleting => {
                self.edit_backup(id, |backup| backup.problem = Some(shortened(reason)));
            }
            BackupChange::MadeBy(cluster) => {
                self.edit_backup(id, |backup| backup.cluster = Some(cluster.clone()));
            }
            BackupChange::Deleted if is_deleting => self.forget_backup(id),
            _ => {}
        }
        Ok(())
    }

    /// The indexes stay as they are, so the time of a report does not grow with the number of parts.
    fn report_part(&mut self, id: BackupId, position: usize, outcome: &PartOutcome) {
        let is_open = |backup: &BackupRecord| backup.parts.get(position).is_some_and(super::Part::is_open);
        let Some(part) = self.backups.edit_if(&id, is_open).and_then(|it| it.parts.get_mut(position)) else {
            return;
        };
        match outcome {
            PartOutcome::Advanced(progress) => part.progress = *progress,
            PartOutcome::Saved(saved) => {
                part.progress = BytesDone { done: saved.read_bytes, total: saved.read_bytes };
                part.saved = Some(saved.clone());
            }
            PartOutcome::Failed(reason) => part.problem = Some(shortened(reason)),
            PartOutcome::Removed => {
                (part.problem, part.removed) = (Some("it was removed before it was saved".into()), true);
            }
        }
    }

    fn edit_backup(&mut self, id: BackupId, edit: impl FnOnce(&mut BackupRecord)) {
        if let Some(backup) = self.backups.edit(id) {
            self.backup_index.remove(backup);
            edit(backup);
            self.backup_index.add(backup);
        }
    }

    fn put_backup(&mut self, backup: BackupRecord) {
        self.forget_backup(backup.id);
        self.backup_index.add(&backup);
        self.backups.put(backup);
    }

    pub(super) fn forget_backup(&mut self, id: BackupId) {
        if let Some(backup) = self.backups.remove(&id) {
            self.backup_index.remove(&backup);
        }
    }

    /// Lets another node save a part of a backup.
    pub(crate) fn pass_part_to(&mut self, id: BackupId, position: usize, node: NodeId) {
        if let Some(part) = self.backups.edit(id).and_then(|backup| backup.parts.get_mut(position)) {
            part.node = node;
        }
    }
}
