//! Restarts VMs whose workload is unhealthy, by their restart policy.
//!
//! VMs that have ended are restarted by the same policy and after the same pauses (`vm/place.rs`).

use blixard_api::placement::RestartWhen;
use blixard_api::vm::{Desired, Phase};
use blixard_vmm_api::health::HealthState;

use crate::{Outcome, State, VmRecord};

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
}

#[cfg(test)]
#[path = "health_test.rs"]
mod tests;
