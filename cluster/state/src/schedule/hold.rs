//! Holds schedules back while a client restores the disks of a VM one by one. Otherwise a snapshot could
//! expire before its turn, or a new copy could get disks from two moments.

use std::collections::BTreeSet;

use blixard_api::schedule::RUN_LABEL;
use blixard_api::{ProjectStr, VmId, VolumeId};
use serde::{Deserialize, Serialize};

use super::{ScheduleRecord, ScheduleRefusal};
use crate::{Refusal, State, VmRecord, VolumeRefusal};

/// Longest hold in milliseconds. A user has this long to repeat a restore that was interrupted.
const HOLD_MS: u64 = 24 * 60 * 60 * 1000;

/// A restore of a VM's disks from one run. It applies to all schedules of its project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The VM.
    pub vm: VmId,
    /// The number of its newest start. The next one ends the hold.
    pub start: u64,
    /// The VM had stopped when the hold began, so its disks may be partly restored.
    pub was_stopped: bool,
    /// The run.
    pub run: VmId,
    /// When it ends at the latest, in milliseconds of Unix time.
    pub until_ms: u64,
}

/// Why a disk of a held VM is not copied.
pub(crate) fn held_reason(disk: impl std::fmt::Display) -> String {
    format!(
        "a restore of {disk} to a time has not finished; repeat it if it was interrupted, or start the VM"
    )
}

impl State {
    /// The VM of a hold that has not ended.
    fn held_vm(&self, hold: &Hold, now_ms: u64) -> Option<&VmRecord> {
        let vm = self.vm(hold.vm).filter(|vm| vm.start == hold.start && now_ms < hold.until_ms);
        vm.map(AsRef::as_ref)
    }

    fn holds<'a>(
        &'a self,
        project: &'a ProjectStr,
        now_ms: u64,
    ) -> impl Iterator<Item = (&'a Hold, &'a VmRecord)> {
        let all = self.schedules_of(project, None).flat_map(|schedule| &schedule.holds);
        all.filter_map(move |hold| Some((hold, self.held_vm(hold, now_ms)?)))
    }

    /// The runs that must not expire.
    pub(super) fn held_runs(&self, project: &ProjectStr, now_ms: u64) -> BTreeSet<VmId> {
        self.holds(project, now_ms).map(|(hold, _)| hold.run).collect()
    }

    /// The VMs and volumes that may be partly restored.
    pub(crate) fn held_disks(&self, project: &ProjectStr, now_ms: u64) -> BTreeSet<VmId> {
        let stopped = self.holds(project, now_ms).filter(|(hold, _)| hold.was_stopped);
        stopped.flat_map(|(_, vm)| self.restored_disks(vm)).collect()
    }

    /// The VM, and the volumes that only it writes to.
    fn restored_disks<'a>(&'a self, vm: &'a VmRecord) -> impl Iterator<Item = VmId> {
        let written = vm.attachments.mounts.iter().filter(|mount| mount.writes());
        let volumes = written.filter_map(|mount| self.volume_named(&vm.project, &mount.volume));
        volumes.filter(|volume| !volume.shared).map(|volume| volume.id.untyped()).chain([vm.id])
    }

    /// The schedule in which the hold for a VM is stored: the one that has it already, or else `preferred`.
    pub fn schedule_for_hold<'a>(
        &'a self,
        project: &'a ProjectStr,
        vm: VmId,
        preferred: Option<&String>,
    ) -> Option<&'a ScheduleRecord> {
        let rank =
            |it: &&ScheduleRecord| (it.holds.iter().any(|hold| hold.vm == vm), Some(&it.name) == preferred);
        self.schedules_of(project, None).map(AsRef::as_ref).max_by_key(rank)
    }

    pub(super) fn begin_hold(
        &self,
        schedule: &mut ScheduleRecord,
        (vm, snapshot): (VmId, VolumeId),
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let project = &schedule.project;
        let vm = self.vm(vm).filter(|vm| vm.project == *project).ok_or(Refusal::NoVm)?;
        let found = self.volume(snapshot).filter(|it| it.project == *project && it.removed_since == 0);
        let found = found.ok_or_else(|| VolumeRefusal::Unknown(snapshot.to_string()))?;
        let run = found.labels.get(RUN_LABEL).and_then(|run| run.parse().ok());
        let run = run.ok_or_else(|| ScheduleRefusal::NoRun(found.name.clone()))?;
        // Such a copy would keep its original from being replaced, when the other disks may be already.
        let disks: BTreeSet<VmId> = self.restored_disks(vm).collect();
        for copy in self.volumes_of(project, None).filter(|copy| !copy.exists) {
            if let Some(of) = copy.copy_of.as_ref().filter(|of| disks.contains(&of.id)) {
                return Err(VolumeRefusal::Copied { volume: of.name.clone(), copy: copy.name.clone() }.into());
            }
        }
        self.end_hold(schedule, vm.id, now_ms);
        schedule.holds.push(Hold {
            vm: vm.id,
            start: vm.start,
            was_stopped: vm.has_ended(),
            run,
            until_ms: now_ms.saturating_add(HOLD_MS),
        });
        Ok(())
    }

    /// Also forgets the holds that have ended by themselves.
    pub(super) fn end_hold(&self, schedule: &mut ScheduleRecord, vm: VmId, now_ms: u64) {
        schedule.holds.retain(|hold| hold.vm != vm && self.held_vm(hold, now_ms).is_some());
    }
}
