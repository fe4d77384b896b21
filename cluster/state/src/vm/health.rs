//! Restarts VMs whose workload is unhealthy, by their restart policy.
//!
//! VMs that have ended are restarted by the same policy and after the same pauses (`vm/place.rs`). Older
//! leaders move a VM after [`RESTARTS_HERE_MAX`] restarts, and their commands must still be applied.

use blixard_api::placement::RestartWhen;
use blixard_api::vm::{Desired, Phase};
use blixard_vmm_api::health::HealthState;

use crate::vm::disk::Cause;
use crate::{Departure, Leaving, Outcome, State, VmRecord};

/// How often a VM is restarted on one node without becoming healthy, before it is moved.
pub const RESTARTS_HERE_MAX: u64 = 3;

impl State {
    /// Restarts an unhealthy VM whose pause is over.
    pub(crate) fn unhealthy(&mut self, mut vm: VmRecord, start: u64, now_ms: u64) -> Outcome {
        if vm.start != start || !vm.restarts_for_health() {
            return Self::unchanged(vm);
        }
        let ran = vm.observed.started_at_ms.map(|begin| now_ms.saturating_sub(begin));
        let steady = ran.is_some_and(|ms| ms >= vm.spec.restart.backoff_max_ms);
        vm.upkeep.restarts = if steady { 1 } else { vm.upkeep.restarts.saturating_add(1) };
        vm.upkeep.unhealthy_starts = vm.upkeep.unhealthy_starts.saturating_add(1);
        self.restart_vm(vm)
    }

    /// Begins to move a VM that has not become healthy on its node.
    pub(crate) fn evict_unhealthy(&mut self, mut vm: VmRecord, grace_ms: u64) -> Outcome {
        if !vm.leaves_for_health() || self.is_tied(&vm, Cause::Trouble) {
            return Self::unchanged(vm);
        }
        crate::vm::place::avoid(&mut vm);
        vm.upkeep.unhealthy_starts = 0;
        vm.upkeep.leaving = Some(Leaving { why: Departure::Unhealthy, grace_ms, released: false });
        self.touch_plan(vm.node);
        self.changed_vm(vm)
    }
}

impl VmRecord {
    /// Whether its workload is unhealthy in the newest start, and its restart policy starts it again.
    pub fn restarts_for_health(&self) -> bool {
        let observed = &self.observed;
        let ill = observed.health.as_ref().is_some_and(|health| health.state == HealthState::Unhealthy);
        let here =
            self.desired == Desired::Running && self.unlisted_since == 0 && self.upkeep.leaving.is_none();
        here && ill
            && self.inactive.is_none()
            && !self.never_forked()
            && observed.start == self.start
            && observed.phase == Phase::Running
            && self.spec.restart.when != RestartWhen::Never
            && self.spec.restart.limit.is_none_or(|limit| self.upkeep.restarts < limit)
    }

    /// Whether it has been restarted often enough on its node without becoming healthy.
    fn leaves_for_health(&self) -> bool {
        self.restarts_for_health() && self.can_be_moved() && self.upkeep.unhealthy_starts >= RESTARTS_HERE_MAX
    }
}

#[cfg(test)]
#[path = "health_test.rs"]
mod tests;
