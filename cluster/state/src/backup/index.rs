//! Finds backups by project, by disk, and by the work that they need.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use blixard_api::backup::BackupPhase;
use blixard_api::{BackupId, ProjectName, ProjectStr, VmId, VolumeId};

use super::{BackupRecord, Part};
use crate::State;

/// Indexes of backups, derived from their records. They do not depend on parts of a backup that runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct BackupIndex {
    by_project: BTreeMap<ProjectName, BTreeSet<BackupId>>,
    /// The number of parts of each project. A backup counts as at least one.
    parts: BTreeMap<ProjectName, usize>,
    /// For each VM and disk, the parts that have it and no known damage: instant, backup and position.
    by_disk: BTreeSet<(VmId, u64, BackupId, usize)>,
    /// Backups that run, are checked, or are being deleted.
    busy: BTreeSet<BackupId>,
}

fn disk_entries(backup: &BackupRecord) -> impl Iterator<Item = (VmId, u64, BackupId, usize)> {
    let parts = backup.parts.iter().enumerate().filter(|_| backup.has_data() && backup.damage.is_none());
    let saved = parts.filter_map(|(position, part)| Some((position, part, part.saved.as_ref()?.at_ms)));
    saved.flat_map(move |(position, part, at_ms)| {
        let ids = part.disks.iter().map(|disk| disk.id).chain([part.id]);
        ids.map(move |id| (id, at_ms, backup.id, position))
    })
}

impl BackupIndex {
    pub(super) fn add(&mut self, backup: &BackupRecord) {
        self.by_project.entry(backup.project.clone()).or_default().insert(backup.id);
        *self.parts.entry(backup.project.clone()).or_default() += backup.parts.len().max(1);
        self.by_disk.extend(disk_entries(backup));
        if matches!(backup.phase, BackupPhase::Running | BackupPhase::Deleting) || backup.is_being_checked() {
            self.busy.insert(backup.id);
        }
    }

    pub(super) fn remove(&mut self, backup: &BackupRecord) {
        if let Some((ids, parts)) =
            self.by_project.get_mut(&backup.project).zip(self.parts.get_mut(&backup.project))
        {
            ids.remove(&backup.id);
            *parts = parts.saturating_sub(backup.parts.len().max(1));
            if ids.is_empty() {
                self.by_project.remove(&backup.project);
                self.parts.remove(&backup.project);
            }
        }
        for entry in disk_entries(backup) {
            self.by_disk.remove(&entry);
        }
        self.busy.remove(&backup.id);
    }

    /// The number of parts in one project, and in all.
    pub(super) fn count_parts(&self, project: &ProjectStr) -> (usize, usize) {
        (self.parts.get(project).copied().unwrap_or(0), self.parts.values().sum())
    }
}

impl State {
    /// The backups of a project in order of id, beginning after `after`.
    pub fn backups_of<'a>(
        &'a self,
        project: &ProjectStr,
        after: Option<BackupId>,
    ) -> impl Iterator<Item = &'a Arc<BackupRecord>> + use<'a> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let ids = self.backup_index.by_project.get(project).into_iter();
        ids.flat_map(move |ids| ids.range(range)).filter_map(|id| self.backups.get(id))
    }

    /// The backups that run, are checked, or are being deleted.
    pub fn busy_backups(&self) -> impl Iterator<Item = &Arc<BackupRecord>> {
        self.backup_index.busy.iter().filter_map(|id| self.backups.get(id))
    }

    /// The ids that backups may have for a VM or volume, the newest first. A move gives a volume a new one.
    pub fn ids_in_backups(&self, project: &ProjectStr, id: VmId) -> Vec<VmId> {
        let volume = self.volume(VolumeId::from_untyped(id)).filter(|volume| volume.project == project);
        std::iter::once(id).chain(volume.into_iter().flat_map(|it| it.former_ids.iter().copied())).collect()
    }

    /// The saved parts with this VM or volume in backups without known damage, the newest first.
    pub fn saved_parts<'a>(
        &'a self,
        project: &'a ProjectStr,
        id: VmId,
    ) -> impl Iterator<Item = (&'a Arc<BackupRecord>, &'a Part)> {
        self.ids_in_backups(project, id).into_iter().flat_map(move |id| self.parts_with_id(project, id))
    }

    /// The same for one id. A client chooses ids, so another project may have had the same one.
    pub(crate) fn parts_with_id<'a>(
        &'a self,
        project: &'a ProjectStr,
        id: VmId,
    ) -> impl Iterator<Item = (&'a Arc<BackupRecord>, &'a Part)> {
        let (first, last) = (BackupId::from_u128(0), BackupId::from_u128(u128::MAX));
        let entries = self.backup_index.by_disk.range((id, 0, first, 0)..=(id, u64::MAX, last, usize::MAX));
        entries.rev().filter_map(move |(_, _, backup, position)| {
            let backup = self.backups.get(backup).filter(|backup| backup.project == project)?;
            Some((backup, backup.parts.get(*position)?))
        })
    }

    /// The instant of the newest usable backup of a VM or volume, in milliseconds of Unix time.
    pub fn backed_up_at_ms(&self, project: &ProjectStr, id: VmId) -> Option<u64> {
        self.saved_parts(project, id).find_map(|(_, part)| Some(part.saved.as_ref()?.at_ms))
    }
}
