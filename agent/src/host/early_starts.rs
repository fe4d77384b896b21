//! Starts that begin before their plan is on disk. Does no I/O.
//!
//! The cluster's log has that plan, so the node sends it again after a power failure. Until then the ledger
//! can be ahead of the stored plan, and the agent must not conclude that such a VM has left.

use blixard_agent_api::{HostPlan, PlanChange, Run, VmPlan};
use blixard_vmm_api::VmId;

use super::Core;
use crate::record::Recorded;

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
        let entry = self.vms.get(&vm).filter(|entry| !entry.vmm.is_running());
        let Some(recorded) = entry.and_then(|entry| entry.recorded.as_ref()) else { return false };
        // A start without the mark of its plan has begun only after that plan was flushed.
        let may_be_early = recorded.begun.is_none() || recorded.begun_under.is_some();
        let (is_lost, is_unconfirmed) =
            (self.has_lost_plan_of(recorded), self.has_unconfirmed_plan && may_be_early);
        (is_lost || is_unconfirmed)
            && match self.planned.get(&vm) {
                Some(plan) => plan.epoch == recorded.epoch && plan.start < recorded.begun_start(),
                // The plan that drops a VM is stored with its name, if that was known.
                None => is_lost || (!self.names.contains_key(&vm) && !self.removed.contains(&vm)),
            }
    }

    /// A node that has not applied all of its log sends older plans, also some that the agent never had.
    fn has_lost_plan_of(&self, recorded: &Recorded) -> bool {
        recorded.begun_under.zip(self.plan.as_deref()).is_some_and(|(mark, plan)| mark.follows(plan))
    }

    /// Notes that the plan in effect is one that the node has sent to this process.
    pub fn confirm_plan(&mut self) {
        if std::mem::take(&mut self.has_unconfirmed_plan) || self.awaits_lost_plan {
            let is_ahead = |vm: &VmId| self.recorded(*vm).is_some_and(|it| self.has_lost_plan_of(it));
            self.awaits_lost_plan = self.vms.keys().any(is_ahead);
            self.report_log.forget(self.revision);
            self.all_changed();
        }
    }
}
