//! Starts that begin before their plan is on disk. Does no I/O.
//!
//! The cluster's log has that plan, so the node sends it again after a power failure. Until then the ledger
//! can be ahead of the stored plan, and the agent must not conclude that such a VM has left.

use blixard_agent_api::{HostPlan, PlanChange, Run, VmPlan};
use blixard_vmm_api::VmId;

use super::Core;

impl Core {
    /// Whether a change may take effect before it is flushed, because it ends, moves and deletes nothing.
    pub fn only_starts(&self, PlanChange { plan, dropped, .. }: &PlanChange) -> bool {
        // A new field must be listed here. A change has the same settings as the plan before it.
        let HostPlan {
            vms,
            removed,
            removed_projects,
            keep,
            volumes,
            copy_by,
            standby,
            generation: _,
            blobs: _,
            kernels: _,
            disk_images: _,
            memo: _,
            networks: _,
            cluster: _,
            leased: _,
            restored_at_ms: _,
            keeps_all: _,
            name_options: _,
            outbound: _,
            storage: _,
            moves: _,
            cpu: _,
        } = plan;
        let has_same_data = self.plan.as_ref().is_some_and(|old| {
            (removed, removed_projects, keep) == (&old.removed, &old.removed_projects, &old.keep)
                && (volumes, copy_by, standby) == (&old.volumes, &old.copy_by, &old.standby)
        });
        has_same_data && dropped.is_empty() && vms.iter().all(|vm| self.at_most_starts(vm, plan))
    }

    fn at_most_starts(&self, new: &VmPlan, host: &HostPlan) -> bool {
        let boots = new.run == Run::Running && new.fork.is_none() && new.standby.is_none();
        let Some(old) = self.planned.get(&new.vm) else {
            let is_new =
                !new.has_volume && !self.vms.contains_key(&new.vm) && !self.removed.contains(&new.vm);
            return boots && is_new;
        };
        let has_ended = self.recorded(new.vm).and_then(|it| it.ended_start()) == Some(old.start);
        let is_same_vm = (old.epoch, &old.project) == (new.epoch, &new.project);
        // The cluster learns of a disk right after a start, so this often comes with the next ones.
        (boots && has_ended && is_same_vm && old.start < new.start)
            || **old == VmPlan { has_volume: old.has_volume, ..new.with_outbound(host) }
    }

    /// Whether a VM takes no steps yet, because a power failure may have taken the plan of its newest start.
    pub(super) fn is_ahead_of_plan(&self, vm: VmId) -> bool {
        let entry = self.vms.get(&vm).filter(|entry| self.has_unconfirmed_plan && !entry.vmm.is_running());
        entry.and_then(|entry| entry.recorded.as_ref()).is_some_and(|recorded| match self.planned.get(&vm) {
            Some(plan) => plan.epoch == recorded.epoch && plan.start < recorded.begun_start(),
            // The plan that drops a VM is stored with its name, if that was known.
            None => !self.names.contains_key(&vm) && !self.removed.contains(&vm),
        })
    }

    /// Notes that the plan in effect is one that the node has sent to this process.
    pub fn confirm_plan(&mut self) {
        if std::mem::take(&mut self.has_unconfirmed_plan) {
            self.report_log.forget(self.revision);
            self.all_changed();
        }
    }
}
