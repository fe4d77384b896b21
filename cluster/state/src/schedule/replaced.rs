//! Finds the runs of a schedule with the last copy of a disk. The newer runs lack it because it was removed,
//! or have other data under its name, for example an empty disk after a failover.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::schedule::ScheduleKind;
use blixard_api::{BackupId, ProjectStr, VmId};
use serde::{Deserialize, Serialize};

use super::{RunData, ScheduleRecord};
use crate::{NodeId, State};

/// The replacements of disks that the ids in the runs do not show. A VM keeps its id when it gets another
/// disk, and the snapshots of a volume pass to the one that takes its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskHistory {
    /// It covers the runs with this id or a higher one.
    since: VmId,
    /// The disks when the newest run began.
    disks: Vec<Disk>,
    /// The name of each disk that was replaced, and the first run after that.
    replaced: BTreeSet<(BackupSubject, VmId)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Disk {
    name: BackupSubject,
    /// The volume, or the VM with the local disk.
    id: VmId,
    /// The placement of that VM; 0 for a volume.
    epoch: u64,
}

/// What a run has of a disk.
struct DiskCopy {
    name: BackupSubject,
    id: VmId,
    /// The node of the disk, if the same id on another node can have other data.
    node: Option<NodeId>,
    is_intact: bool,
}

fn named(kind: SubjectKind, name: &str) -> BackupSubject {
    BackupSubject { kind, name: name.to_owned() }
}

impl ScheduleRecord {
    /// Whether a disk with one id was replaced between two runs.
    fn is_replaced(&self, (run, copy): (VmId, &DiskCopy), (later, node): (VmId, Option<NodeId>)) -> bool {
        let history = self.disk_history.as_ref();
        let mut since_run = history.into_iter().flat_map(|it| it.replaced.range((copy.name.clone(), run)..));
        let next = since_run.find(|(_, first)| *first != run).filter(|(name, _)| *name == copy.name);
        // Without a history, a move cannot be told from a failover.
        next.is_some_and(|(_, first)| *first <= later)
            || (history.is_none_or(|it| run < it.since) && copy.node != node)
    }
}

impl State {
    fn present_disks(&self, schedule: &ScheduleRecord) -> Vec<Disk> {
        let members = self.backup_members(&schedule.project, &schedule.spec.subject).unwrap_or_default();
        let of_vms = members.vms.iter().map(|vm| {
            let (id, epoch) = self.own_disk(vm).map_or((vm.id, vm.epoch), |own| (own.id.untyped(), 0));
            Disk { name: named(SubjectKind::Vm, &vm.name), id, epoch }
        });
        let of_volumes = members.volumes.iter().map(|volume| Disk {
            name: named(SubjectKind::Volume, &volume.name),
            id: volume.id.untyped(),
            epoch: 0,
        });
        of_vms.chain(of_volumes).collect()
    }

    /// Whether a disk is the same as before, or has got its data by a move. Only the last move of a VM is
    /// known, so two in a row count as a replacement.
    fn continues(&self, project: &ProjectStr, before: &Disk, now: &Disk) -> bool {
        let was_moved = self.vm(now.id).is_some_and(|vm| vm.moved().is_some());
        self.ids_in_backups(project, now.id).contains(&before.id)
            && (now.epoch == before.epoch || (was_moved && now.epoch == before.epoch.saturating_add(1)))
    }

    pub(super) fn begin_disk_history(&self, schedule: &mut ScheduleRecord) {
        if schedule.disk_history.is_none() {
            let since = VmId::from_parts(schedule.history.id_ms.saturating_add(1), 0);
            let disks = self.present_disks(schedule);
            schedule.disk_history = Some(DiskHistory { since, disks, replaced: BTreeSet::new() });
        }
    }

    /// Notes which disks were replaced before this run, and forgets what is older than all runs.
    pub(super) fn extend_disk_history(&self, schedule: &mut ScheduleRecord, run: VmId) {
        let Some(mut history) = schedule.disk_history.take() else { return };
        let disks = self.present_disks(schedule);
        let by_id: BTreeMap<_, _> = history.disks.iter().map(|disk| (disk.id, disk)).collect();
        let by_name: BTreeMap<_, _> = history.disks.iter().map(|disk| (&disk.name, disk)).collect();
        for now in &disks {
            let before = by_id.get(&now.id).or_else(|| by_name.get(&now.name));
            let replaced = before.filter(|before| !self.continues(&schedule.project, before, now));
            history.replaced.extend(replaced.map(|before| (before.name.clone(), run)));
        }
        let mut backups = self.backups_of(&schedule.project, None);
        let backup = backups.find(|it| it.schedule.as_ref().is_some_and(|of| of.id == schedule.id));
        let oldest = backup.map(|it| it.id.untyped()).or(schedule.snapshots.first().map(|it| it.id));
        history.replaced.retain(|(_, first)| oldest.is_some_and(|oldest| oldest < *first));
        schedule.disk_history = Some(DiskHistory { disks, ..history });
    }

    fn copies_in_backup(&self, project: &ProjectStr, run: VmId) -> Vec<DiskCopy> {
        let Some(backup) = self.backup(BackupId::from_untyped(run)) else { return Vec::new() };
        let saved = backup.parts.iter().filter(|part| part.saved.is_some());
        let disks = saved.flat_map(|part| part.disks.iter().map(move |disk| (part, disk)));
        let copies = disks.map(|(part, disk)| {
            let volume = disk.volume.as_deref();
            let holder = volume.and_then(|name| self.volume_named(project, name));
            let moved = holder.filter(|now| now.former_ids.contains(&disk.id));
            DiskCopy {
                name: volume.map_or_else(|| part.subject.clone(), |name| named(SubjectKind::Volume, name)),
                id: moved.map_or(disk.id, |now| now.id.untyped()),
                node: (volume.is_none() && disk.id == part.id).then_some(part.node),
                is_intact: backup.damage.is_none(),
            }
        });
        copies.collect()
    }

    fn copies_in_snapshots(&self, schedule: &ScheduleRecord, run: VmId) -> Vec<DiskCopy> {
        let Some(run) = schedule.snapshots.iter().find(|it| it.id == run) else { return Vec::new() };
        let snapshots = self.snapshots_of_run(&schedule.project, run).filter(|snapshot| snapshot.exists);
        let copies = snapshots.filter_map(|snapshot| {
            let of = snapshot.copy_of.as_ref()?;
            Some(DiskCopy {
                name: named(if of.is_vm { SubjectKind::Vm } else { SubjectKind::Volume }, &of.name),
                id: of.id,
                node: snapshot.node.filter(|_| snapshot.storage.is_none()),
                is_intact: snapshot.problem.is_none(),
            })
        });
        copies.collect()
    }

    /// Those of these runs of a schedule that have the last copy of a disk.
    pub fn last_copies(&self, schedule: &ScheduleRecord, runs: &[RunData]) -> BTreeSet<VmId> {
        let project = &schedule.project;
        let (mut newer, mut last) = (BTreeMap::new(), BTreeSet::new());
        for run in runs.iter().rev().map(|run| run.id) {
            let copies = if schedule.spec.kind == ScheduleKind::Backup {
                self.copies_in_backup(project, run)
            } else {
                self.copies_in_snapshots(schedule, run)
            };
            for copy in copies {
                if newer.get(&copy.id).is_none_or(|later| schedule.is_replaced((run, &copy), *later)) {
                    last.insert(run);
                }
                if copy.is_intact {
                    newer.insert(copy.id, (run, copy.node));
                }
            }
        }
        last
    }
}
