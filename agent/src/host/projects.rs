//! The projects of disks. Clients choose ids, so an id alone does not show who may have a disk.

use std::collections::BTreeSet;

use blixard_agent_api::plan::KeepPlan;
use blixard_agent_api::{HostPlan, ProjectStr, VmPlan};
use blixard_vmm_api::VmId;

use super::Core;
use crate::record::{Recorded, projects_differ};
use crate::volume_steps::Role;

impl Core {
    /// The record of a VM that has been admitted.
    pub fn recorded(&self, vm: VmId) -> Option<&Recorded> {
        self.vms.get(&vm)?.recorded.as_ref()
    }

    /// The project in which the plan lists a VM or named volume.
    pub fn planned_project(&self, id: VmId) -> Option<&ProjectStr> {
        let of_volume = || Some(self.named.volumes.get(&id)?.plan.as_ref()?.project.borrowed());
        self.planned.get(&id).map(|plan| plan.project.borrowed()).or_else(of_volume)
    }

    /// The project of the disk of a VM or named volume; empty if it is not known.
    pub fn recorded_project(&self, id: VmId) -> &ProjectStr {
        let of_volume = || {
            let volume = self.named.volumes.get(&id)?;
            Some(volume.stored.found.as_ref().map_or(volume.project.borrowed(), |image| &image.project))
        };
        self.recorded(id).map(|recorded| recorded.project.borrowed()).or_else(of_volume).unwrap_or_default()
    }

    /// Whether a VM of another project is planned under the id of this one, which must leave first.
    pub fn is_displaced(&self, vm: VmId) -> bool {
        let both = self.recorded(vm).zip(self.planned.get(&vm));
        both.is_some_and(|(recorded, plan)| projects_differ(&recorded.project, &plan.project))
    }

    /// The ids that a new plan lists as removed, without those whose disks must be kept. A user of another
    /// project may have created and removed something with the id of a disk that is still here.
    pub fn removed_by_owners(&self, plan: &HostPlan) -> Vec<VmId> {
        let is_foreign = |vm: &&VmPlan| projects_differ(self.recorded_project(vm.vm), &vm.project);
        let foreign: BTreeSet<VmId> = plan.vms.iter().filter(is_foreign).map(|vm| vm.vm).collect();
        let is_own = |id: &VmId| {
            !foreign.contains(id) && !self.is_to_be_kept(*id) && !plan.standby.diverged.contains(id)
        };
        let is_of_other = |id: &VmId| {
            plan.removed_projects.get(id).is_some_and(|project| self.is_of_other_project(*id, project))
        };
        plan.removed.iter().copied().filter(|id| is_own(id) && !is_of_other(id)).collect()
    }

    /// How to keep the disk of a VM that a user of its project removed. A whole plan is stored without this:
    /// if the agent restarts during the removal, the kept disk does not show that its VM was removed.
    pub fn keep_plan(&self, vm: VmId) -> Option<&KeepPlan> {
        let keep = self.plan.as_ref()?.keep.get(&vm)?;
        (self.recorded(vm)?.project == keep.project).then_some(keep)
    }

    /// Whether this id has a disk of another project, or may get one before the stored plan is replaced.
    fn is_of_other_project(&self, id: VmId, project: &ProjectStr) -> bool {
        let planned = self.planned_project(id).unwrap_or_default();
        projects_differ(self.recorded_project(id), project) || projects_differ(planned, project)
    }

    /// Whether the stored plan has given up the disk with this id, although no user removed it. A disk
    /// that has departed with a move is not given up yet.
    fn is_to_be_kept(&self, id: VmId) -> bool {
        let is_leaving = if self.recorded(id).is_some() {
            !self.planned.contains_key(&id) || self.is_displaced(id)
        } else {
            self.named.volumes.get(&id).is_some_and(|volume| volume.known().plan.is_none())
        };
        is_leaving
            && self.plan.is_some()
            && !self.removed.contains(&id)
            && self.moves.role(id) != Role::Departed
    }

    /// Whether a new VM waits for a named volume with the same id to leave. Both would have the same disk.
    pub fn waits_for_volume(&self, vm: VmId) -> bool {
        self.planned.contains_key(&vm) && self.named.contains(vm) && self.recorded(vm).is_none()
    }

    /// Whether a new named volume waits for a VM with the same id to leave.
    pub fn waits_for_vm(&self, id: VmId) -> bool {
        self.named.volumes.get(&id).is_some_and(|volume| volume.plan.is_some()) && self.recorded(id).is_some()
    }
}
