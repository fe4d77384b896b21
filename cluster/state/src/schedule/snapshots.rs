//! The snapshots of a run. They are created by one command and reach each agent in one plan, so the agent
//! copies the disks of one VM at the same instant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::HostReport;
use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::schedule::{LEFT_OUT_LABEL, RUN_LABEL, SCHEDULE_LABEL, ScheduleRun};
use blixard_api::{ProjectStr, VmId, VolumeId, moment};
use serde::{Deserialize, Serialize};

use super::{NewSchedule, ScheduleRecord, ScheduleRefusal, SnapshotRun, derived_id, held_reason};
use crate::backup::{BackupRefusal, Members};
use crate::volume::VOLUMES_MAX;
use crate::volume::apply::disk_usage;
use crate::{
    Command, NewVolume, NodeChange, NodeId, NodeStatus, Refusal, State, VolumeRecord, VolumeRefusal,
};

/// Maximum number of snapshots of one schedule. Its record lists them.
const SNAPSHOTS_MAX: usize = 5_000;
/// Schedules add no full copies to a host with less than this percentage of its disk free.
const FREE_PERCENT_MIN: u64 = 20;
/// They continue at this percentage, so that a host near the limit does not fill the log.
const FREE_PERCENT_AGAIN: u64 = 22;
/// Ends the name of a VM's snapshot if a volume of the same run has the VM's name.
const VM_SUFFIX: &str = ".vm";

/// What a snapshot costs on a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Copies {
    /// It copies all used blocks of its disk.
    #[default]
    Full,
    /// The same, and the host is short of space.
    Crowded,
    /// Nothing, because the host has a thin pool or reflinks.
    Free,
}

impl Copies {
    pub(crate) fn is_full(&self) -> bool {
        *self == Self::Full
    }
}

/// A disk of the subject.
struct Disk {
    /// The VM or the volume.
    of: BackupSubject,
    id: VmId,
    node: NodeId,
    size_mib: u64,
    /// It is on a storage, where a snapshot takes no time, and no room on a node.
    is_stored: bool,
    /// For the disk of a compose service: the volumes with its folders and anonymous volumes.
    data_volumes: Vec<String>,
}

/// The first problem, and how many others there are.
fn summary(problems: &[String]) -> Option<String> {
    let (first, others) = problems.split_first()?;
    Some(if others.is_empty() { first.clone() } else { format!("{first} (and {} more)", others.len()) })
}

impl State {
    /// The command that records what snapshots cost on a host, if that has changed.
    pub fn copies_news(&self, node: NodeId, report: &HostReport) -> Option<Command> {
        let known = self.node(node)?.offer.copies;
        let percent = if known == Copies::Crowded { FREE_PERCENT_AGAIN } else { FREE_PERCENT_MIN };
        let copies = if report.has_free_copies {
            Copies::Free
        } else if report.capacity.disk_free_bytes < report.capacity.disk_bytes / 100 * percent {
            Copies::Crowded
        } else {
            Copies::Full
        };
        (copies != known).then_some(Command::Node { node, change: NodeChange::Copies(copies) })
    }

    /// The disks of a subject that have data. Those of a VM are the ones to which it writes. A disk that
    /// cannot be copied now counts too, for example during its restore. A run without it would otherwise be
    /// complete, and displace one that has it.
    fn disks_to_snapshot(
        &self,
        project: &ProjectStr,
        subject: &BackupSubject,
    ) -> Result<Vec<Disk>, BackupRefusal> {
        let Members { vms, mut volumes } = self.backup_members(project, subject)?;
        if subject.kind == SubjectKind::Vm {
            let written = || vms.iter().flat_map(|vm| &vm.attachments.mounts).filter(|mount| mount.writes());
            volumes.retain(|volume| written().any(|mount| mount.volume == volume.name));
        }
        let of_vms = vms.iter().filter_map(|vm| {
            let (node, size_mib, is_stored) = match self.own_disk(vm) {
                Some(own) => (own.node.filter(|_| own.has_content())?, own.size_mib, own.storage.is_some()),
                None if vm.has_volume && vm.root_volume().is_none() => (vm.node, vm.spec.disk_mib, false),
                None => return None,
            };
            let data = vm.attachments.mounts.iter().filter(|mount| mount.create_subpath && !mount.read_only);
            let data: BTreeSet<String> = data.map(|mount| mount.volume.clone()).collect();
            Some(Disk {
                of: BackupSubject { kind: SubjectKind::Vm, name: vm.name.clone() },
                id: vm.id,
                node,
                size_mib,
                is_stored,
                data_volumes: data.into_iter().collect(),
            })
        });
        let of_volumes = volumes.iter().filter(|volume| volume.has_content()).filter_map(|volume| {
            Some(Disk {
                of: BackupSubject { kind: SubjectKind::Volume, name: volume.name.clone() },
                id: volume.id.untyped(),
                node: volume.node?,
                size_mib: volume.size_mib,
                is_stored: volume.storage.is_some(),
                data_volumes: Vec::new(),
            })
        });
        Ok(of_vms.chain(of_volumes).collect())
    }

    fn check_free_copies(&self, disk: &Disk) -> Result<(), ScheduleRefusal> {
        if disk.is_stored || self.node(disk.node).is_some_and(|node| node.offer.copies == Copies::Free) {
            return Ok(());
        }
        Err(ScheduleRefusal::Frequent { disk: disk.of.clone(), node: self.node_name(disk.node) })
    }

    /// Refuses a frequent schedule whose runs would fail. Each run checks this again.
    pub(super) fn check_frequency(&self, new: &NewSchedule) -> Result<(), ScheduleRefusal> {
        if !new.frequent {
            return Ok(());
        }
        let disks = self.disks_to_snapshot(&new.project, &new.spec.subject).unwrap_or_default();
        disks.iter().try_for_each(|disk| self.check_free_copies(disk))
    }

    /// Why the host of a disk must not copy it now.
    fn host_obstacle(&self, disk: &Disk, frequent: bool) -> Option<String> {
        let offer = &self.node(disk.node)?.offer;
        let why = if offer.status == NodeStatus::Down {
            "which is down".to_owned()
        } else if self.is_unheard(disk.node) {
            "which has not answered since the cluster was restored".to_owned()
        } else if offer.copies == Copies::Crowded && !disk.is_stored {
            format!("where a snapshot is a full copy, and less than {FREE_PERCENT_MIN} % of the disk is free")
        } else {
            return self
                .check_free_copies(disk)
                .err()
                .filter(|_| frequent)
                .map(|refusal| refusal.to_string());
        };
        Some(format!("{} is on node {}, {why}", disk.of, self.node_name(disk.node)))
    }

    fn check_room_for_snapshots(&self, schedule: &ScheduleRecord, disks: &[Disk]) -> Result<(), Refusal> {
        let own: usize = schedule.snapshots.iter().map(|run| run.volumes.len()).sum();
        if own.saturating_add(disks.len()) > SNAPSHOTS_MAX {
            let what = "snapshots of one schedule".into();
            return Err(ScheduleRefusal::TooMany { limit: SNAPSHOTS_MAX, what }.into());
        }
        if self.volumes.len().saturating_add(disks.len()) > VOLUMES_MAX {
            return Err(VolumeRefusal::TooMany(VOLUMES_MAX).into());
        }
        let mut by_node: BTreeMap<NodeId, (usize, u64)> = BTreeMap::new();
        for disk in disks {
            let (count, mib) = by_node.entry(disk.node).or_default();
            let local_mib = if disk.is_stored { 0 } else { disk.size_mib };
            (*count, *mib) = (count.saturating_add(1), mib.saturating_add(local_mib));
        }
        let all_mib = disks.iter().map(|disk| disk.size_mib).fold(0, u64::saturating_add);
        self.check_without_kept(&schedule.project, disk_usage(all_mib))?;
        self.check_beside_kept(&schedule.project, all_mib)?;
        by_node.into_iter().try_for_each(|(node, (count, mib))| {
            self.check_count(node, count)?;
            self.check_disk(node, mib, 0)
        })
    }

    /// The name of a run's snapshots after the `@`. If the time is not unique, the number of the run follows,
    /// or the next free one. An earlier schedule of the same name may have used that number.
    fn name_for_run(&self, schedule: &ScheduleRecord, run: &ScheduleRun, disks: &[Disk]) -> String {
        let time = format!("{}-{}", schedule.name, moment::name(run.began_at_ms));
        let is_free = |name: &String| {
            let mut names = disks.iter().flat_map(|disk| ["", VM_SUFFIX].map(|end| (&disk.of.name, end)));
            names
                .all(|(of, end)| self.volume_named(&schedule.project, &format!("{of}@{name}{end}")).is_none())
        };
        let numbered = (run.number..=u64::MAX).map(|number| format!("{time}-{number}"));
        std::iter::once(time.clone()).chain(numbered).find(is_free).unwrap_or_default()
    }

    /// Creates the snapshots of a run. A host that cannot take part makes the run incomplete. Without room
    /// for all others it creates none, so that incomplete runs do not use up the quota.
    pub(super) fn begin_snapshots(
        &mut self,
        schedule: &mut ScheduleRecord,
        run: &mut ScheduleRun,
        id: VmId,
    ) -> Result<(), String> {
        self.forget_deleted_snapshots(schedule);
        let (project, subject) = (&schedule.project, &schedule.spec.subject);
        let mut disks = self.disks_to_snapshot(project, subject).map_err(|refusal| refusal.to_string())?;
        let (mut problems, held) = (Vec::new(), self.held_disks(project, run.began_at_ms));
        disks.retain(|disk| {
            let restore = held.contains(&disk.id).then(|| held_reason(&disk.of));
            let obstacle = restore.or_else(|| self.host_obstacle(disk, schedule.frequent));
            obstacle.map(|it| problems.push(it)).is_none()
        });
        self.check_room_for_snapshots(schedule, &disks).map_err(|refusal| refusal.to_string())?;
        let name = self.name_for_run(schedule, run, &disks);
        let of_volumes = disks.iter().filter(|disk| disk.of.kind == SubjectKind::Volume);
        let volume_names: BTreeSet<&String> = of_volumes.map(|disk| &disk.of.name).collect();
        let mut snapshots = Vec::new();
        for (number, disk) in (1_u128..).zip(&disks) {
            let mut labels = BTreeMap::from([
                (SCHEDULE_LABEL.to_owned(), schedule.name.clone()),
                (RUN_LABEL.to_owned(), id.to_string()),
            ]);
            if !disk.data_volumes.is_empty() {
                labels.insert(LEFT_OUT_LABEL.to_owned(), disk.data_volumes.join(" "));
            }
            let shares_name = disk.of.kind == SubjectKind::Vm && volume_names.contains(&disk.of.name);
            let new = NewVolume {
                id: VolumeId::from_untyped(derived_id(schedule.history.id_ms, id.to_u128() ^ number)),
                project: project.clone(),
                name: format!("{}@{name}{}", disk.of.name, if shares_name { VM_SUFFIX } else { "" }),
                size_mib: None,
                node: None,
                labels,
                copy_of: Some(disk.id),
                snapshot: true,
                import: false,
                kept: false,
                grows: false,
                replace: false,
                storage: None,
                standby_ms: None,
                shared: false,
            };
            match self.record_for(&new, run.began_at_ms) {
                Ok((snapshot, _)) => snapshots.push(snapshot),
                Err(refusal) => problems.push(refusal.to_string()),
            }
        }
        if snapshots.is_empty() {
            return Err(
                summary(&problems).unwrap_or_else(|| BackupRefusal::Empty(subject.clone()).to_string())
            );
        }
        let volumes = snapshots.into_iter().map(|snapshot| self.add_volume(snapshot).id).collect();
        schedule.snapshots.push(SnapshotRun { id, at_ms: run.began_at_ms, volumes, complete: false });
        (run.snapshot, run.problem) = (Some(name), summary(&problems));
        Ok(())
    }

    /// The snapshots of a run that nobody has deleted. A client chooses the ids of its volumes, so the id of
    /// a deleted snapshot may have come back.
    pub(super) fn snapshots_of_run<'a>(
        &'a self,
        project: &'a ProjectStr,
        run: &'a SnapshotRun,
    ) -> impl Iterator<Item = &'a Arc<VolumeRecord>> {
        let label = run.id.to_string();
        run.volumes.iter().filter_map(|id| self.volume(*id)).filter(move |volume| {
            let is_of_run = volume.project == project && volume.labels.get(RUN_LABEL) == Some(&label);
            is_of_run && volume.snapshot && volume.removed_since == 0
        })
    }

    /// Why a snapshot that does not exist will not be taken.
    fn snapshot_failure(&self, snapshot: &VolumeRecord) -> Option<String> {
        let down = || {
            let node = self.node(snapshot.node?).filter(|node| node.offer.status == NodeStatus::Down)?;
            Some(format!("node {} is down", node.name))
        };
        snapshot.problem.clone().or_else(down)
    }

    /// Whether a snapshot of the newest run is under way.
    pub(super) fn takes_snapshots(&self, schedule: &ScheduleRecord) -> bool {
        schedule.snapshots.last().is_some_and(|run| {
            let mut snapshots = self.snapshots_of_run(&schedule.project, run);
            snapshots.any(|snapshot| !snapshot.exists && self.snapshot_failure(snapshot).is_none())
        })
    }

    /// Deletes the snapshots of the newest run that have failed, because they would keep their quota and
    /// their originals from being restored. Returns why the run is incomplete.
    pub(super) fn end_snapshots(&mut self, schedule: &mut ScheduleRecord) -> Option<String> {
        let lacks_disks = schedule.active_run().is_some_and(|run| run.problem.is_some());
        let run = schedule.snapshots.last_mut()?;
        let snapshots: Vec<_> = self.snapshots_of_run(&schedule.project, run).cloned().collect();
        let mut problems = Vec::new();
        for snapshot in snapshots.iter().filter(|snapshot| !snapshot.exists) {
            let why = self.snapshot_failure(snapshot).unwrap_or_default();
            problems.push(format!("the snapshot {:?} has failed: {why}", snapshot.name));
            self.delete_snapshot(snapshot);
        }
        if snapshots.len() < run.volumes.len() {
            problems.push("a snapshot was deleted before the run had ended".to_owned());
        }
        run.complete = problems.is_empty() && !lacks_disks;
        summary(&problems)
    }

    /// No VM or job can mount a snapshot, so only a copy of it can need it.
    pub(super) fn delete_snapshot(&mut self, snapshot: &VolumeRecord) {
        if let Some(node) = snapshot.node {
            let removed_since = self.touch_plan(node).max(1);
            self.put_volume(VolumeRecord { removed_since, ..snapshot.clone() });
        }
    }

    /// Drops the runs that have no snapshot any more.
    pub(super) fn forget_deleted_snapshots(&self, schedule: &mut ScheduleRecord) {
        let project = &schedule.project;
        schedule.snapshots.retain(|run| self.snapshots_of_run(project, run).next().is_some());
    }
}
