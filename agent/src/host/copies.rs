//! The list of this host's copies of other hosts' disks, and the steps that follow from it. `standby/`
//! carries them out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use blixard_agent_api::standby::{CopyPlan, CopyReport};
use blixard_agent_api::{HostPlan, ProjectName};
use blixard_vmm_api::{MoveId, VmId};
use serde::{Deserialize, Serialize};

use super::Core;

/// The file that the agent keeps about each copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRecord {
    /// See `HostPlan::cluster`.
    pub cluster: u64,
    /// `HostPlan::restored_at_ms` of the newest cluster that has taken it over.
    #[serde(default)]
    pub restored_at_ms: u64,
    /// Only a VM or volume of this project can get the copy.
    pub project: ProjectName,
    /// See `OpenCopy::birth`.
    pub birth: u64,
    /// See `OpenCopy::was_blank`.
    pub was_blank: bool,
}

/// The copies on this host.
#[derive(Debug, Default)]
pub struct Copies {
    /// Those that exist, with their sizes in bytes.
    pub found: BTreeMap<VmId, (CopyRecord, u64)>,
    /// The groups that have a journal.
    pub journals: BTreeSet<VmId>,
    /// Why the last step for a copy or journal has failed.
    pub problems: BTreeMap<VmId, String>,
    /// For disks that a move brings: the copy that its part is made of, and whether it has been.
    pub offered: BTreeMap<(MoveId, VmId), (VmId, bool)>,
    /// When there may be steps.
    pub due_at: Option<Instant>,
    /// A thread carries out steps.
    pub is_busy: bool,
}

/// One step for a copy. Each may be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Make it the disk of this VM or named volume.
    Promote(VmId),
    /// Create it, in this project and with this size.
    Create(ProjectName, u64),
    /// Enlarge it to this size.
    Grow(u64),
    /// Delete it.
    Delete,
    /// Its cluster is another one, or was restored and does not know it. It may be all that is left of its
    /// data, so make it a kept disk.
    Abandon,
    /// Record that the restored cluster knows it.
    TakeOver,
    /// Delete the journal of the group with this id.
    DeleteJournal,
    /// Look again soon.
    Wait,
}

fn planned(plan: &HostPlan) -> impl Iterator<Item = (&ProjectName, &CopyPlan)> {
    plan.standby.groups.values().flat_map(|group| group.copies.iter().map(|copy| (&group.project, copy)))
}

impl Copies {
    /// Takes over a new plan.
    pub fn set_plan(&mut self, plan: &HostPlan) {
        self.offered.retain(|(id, _), _| plan.moves.incoming.iter().any(|moved| moved.id == *id));
        let has_none = self.found.is_empty() && self.journals.is_empty() && self.problems.is_empty();
        self.due_at = (!has_none || !plan.standby.groups.is_empty()).then(Instant::now);
    }

    /// When the reconcile loop must start a thread.
    pub fn deadline(&self) -> Option<Instant> {
        self.due_at.filter(|_| !self.is_busy)
    }
}

impl Core {
    /// The copies' part of the report.
    pub(super) fn report_copies(&self) -> BTreeMap<VmId, CopyReport> {
        let Copies { found, problems, .. } = &self.copies;
        let ids = self.plan.iter().flat_map(|plan| planned(plan)).map(|(_, copy)| copy.id);
        let report = |id| {
            let size_bytes = found.get(&id).map_or(0, |(_, size_bytes)| *size_bytes);
            (id, CopyReport { size_bytes, problem: problems.get(&id).cloned() })
        };
        ids.chain(found.keys().copied()).map(report).collect()
    }

    /// Whether a planned VM or named volume waits for a copy to become its disk. It also waits for one that
    /// merely has its id, because clients choose ids.
    pub fn waits_for_copy(&self, id: VmId) -> bool {
        let promoted = self.plan.as_ref().and_then(|plan| plan.standby.promoted.get(&id));
        [id].iter().chain(promoted).any(|copy| self.copies.found.contains_key(copy))
    }

    /// Whether a VM or named volume has a disk here.
    pub fn has_disk(&self, id: VmId) -> bool {
        self.vms.get(&id).is_some_and(|vm| vm.observed.volume_bytes.is_some())
            || self.named.volumes.get(&id).is_some_and(|volume| volume.size_bytes.is_some())
    }

    /// The missing copy that is to be made of this disk, and its project.
    pub fn copy_that_reuses(&self, disk: VmId) -> Option<(VmId, ProjectName)> {
        let (project, copy) = planned(self.plan.as_ref()?).find(|(_, it)| it.reuses_disk && it.of == disk)?;
        let is_free = !self.copies.found.contains_key(&copy.id) && !self.is_used(copy.id);
        (is_free && self.recorded_project(disk) == project.borrowed()).then(|| (copy.id, project.clone()))
    }

    /// Whether a VM or named volume has this id.
    pub fn is_used(&self, id: VmId) -> bool {
        self.vms.contains_key(&id) || self.named.contains(id)
    }

    /// The steps for all copies and journals, promotions first.
    pub fn copy_steps(&self) -> Vec<(VmId, Step)> {
        let Some(plan) = &self.plan else { return vec![] };
        let listed: BTreeSet<VmId> = planned(plan).map(|(_, copy)| copy.id).collect();
        let promoted: BTreeMap<VmId, VmId> =
            plan.standby.promoted.iter().map(|(disk, copy)| (*copy, *disk)).collect();
        let mut steps = vec![];
        for (id, (record, _)) in &self.copies.found {
            let is_volume =
                self.named.volumes.get(id).is_some_and(|it| it.plan.as_ref().is_some_and(|it| it.exists));
            let disk = promoted.get(id).or((is_volume && !listed.contains(id)).then_some(id));
            let is_own = |disk| self.planned_project(disk) == Some(record.project.borrowed());
            let step = match disk.copied() {
                _ if record.cluster != plan.cluster => Step::Abandon,
                // An earlier placement of the VM leaves first.
                Some(disk) if is_own(disk) && self.recorded(disk).is_none() => Step::Promote(disk),
                Some(_) if promoted.contains_key(id) => Step::Wait,
                _ if record.restored_at_ms != plan.restored_at_ms && !listed.contains(id) => Step::Abandon,
                // The recovery may still drop it, which no user has asked for.
                _ if plan.keeps_all => continue,
                _ if record.restored_at_ms != plan.restored_at_ms => Step::TakeOver,
                _ if listed.contains(id) => continue,
                _ => Step::Delete,
            };
            steps.push((*id, step));
        }
        steps.sort_by_key(|(_, step)| !matches!(step, Step::Promote(_)));
        for (project, copy) in planned(plan).filter(|(_, copy)| !promoted.contains_key(&copy.id)) {
            let step = match self.copies.found.get(&copy.id) {
                Some((_, size_bytes)) if *size_bytes < copy.size_bytes => Step::Grow(copy.size_bytes),
                Some(_) => continue,
                None if plan.moves.incoming_of(copy.of).is_some() => continue,
                None if copy.reuses_disk && self.has_disk(copy.of) => Step::Wait,
                None => Step::Create(project.clone(), copy.size_bytes),
            };
            steps.push((copy.id, step));
        }
        // A copy may lack a part of its last cut.
        let keeps_all = plan.keeps_all || steps.iter().any(|(_, step)| *step == Step::Abandon);
        let is_needed = |group: &&VmId| keeps_all || plan.standby.groups.contains_key(group);
        steps.extend(
            self.copies.journals.iter().filter(|it| !is_needed(it)).map(|it| (*it, Step::DeleteJournal)),
        );
        steps
    }
}
