//! Starts VMs again that have not ended for good: their guest has rebooted, their host went down while they
//! ran, or they could not wake from their sleep. The command that records such an end also begins the next
//! start, so that there is exactly one, even if a node fails.

use blixard_agent_api::report::ReasonKind;
use blixard_api::placement::RestartWhen;
use blixard_api::vm::{Desired, Phase};
use blixard_vmm_api::ExitReason;

use crate::{State, VmRecord};

impl State {
    /// Begins the next start of a VM if a report has just shown that its newest start has ended, but not for
    /// good. A VM whose guest reboots again and again, and one that could not start after a boot, first pause
    /// like VMs that have failed. The leader starts them afterwards.
    pub(crate) fn start_interrupted(&mut self, vm: &mut VmRecord) {
        if !vm.has_ended_unasked() || self.is_incomplete(vm.id) {
            return;
        }
        let has_rebooted = vm.has_rebooted();
        let waits = vm.could_not_continue() || (has_rebooted && vm.restarts_in_a_row() > 0);
        // Neither its user nor its workload has asked for that end, so its restart policy does not matter.
        let was_not_woken = vm.observed.cause == Some(ReasonKind::NotWoken);
        if !waits && !has_rebooted && !was_not_woken && !vm.continues_after_boot() {
            return;
        }
        // If others have its volumes or its room by now, it stays ended until a user starts it.
        let volumes = self.check_volumes_on(vm, vm.node);
        if volumes.is_err() || (!waits && self.has_lost_its_room(vm)) {
            return;
        }
        self.take_volumes(vm);
        vm.upkeep.unfinished = vm.start;
        if waits {
            return;
        }
        if has_rebooted {
            vm.upkeep.restarts = 1;
        }
        self.begin_next_start(vm);
    }

    /// Whether its node has no room for it any more. That is possible if it had ended before this report.
    fn has_lost_its_room(&self, vm: &VmRecord) -> bool {
        let had_ended = self.vms.get(&vm.id).is_some_and(|before| before.has_ended());
        had_ended && self.has_room_again(vm).is_err()
    }
}

impl VmRecord {
    /// Whether it has ended in its newest start, is to run, and stays on its node.
    fn has_ended_unasked(&self) -> bool {
        self.has_ended()
            && self.observed.start == self.start
            && self.desired == Desired::Running
            && self.unlisted_since == 0
            && self.upkeep.leaving.is_none()
            && !self.never_forked()
            && !self.is_rescue()
    }

    /// Whether its guest has rebooted. One that has never been ready cannot boot, so it is not tried again.
    fn has_rebooted(&self) -> bool {
        self.observed.exit == Some(ExitReason::Reset) && self.observed.guest_ready
    }

    /// Whether it ran until its host went down, and its restart policy lets it continue.
    fn continues_after_boot(&self) -> bool {
        self.observed.interrupted && self.spec.restart.when != RestartWhen::Never
    }

    /// Whether a VM that is to continue after a boot could not start: no VMM has run in this start, so the VM
    /// itself has not ended. The other restart policies cover each failure.
    fn could_not_continue(&self) -> bool {
        let continues = self.upkeep.unfinished > 0 && self.upkeep.unfinished.saturating_add(1) == self.start;
        let failed = self.observed.phase == Phase::Failed && !self.has_run() && !self.observed.interrupted;
        continues && failed && self.has_volume && self.spec.restart.is_only_after_boot()
    }
}

#[cfg(test)]
#[path = "reboot_test.rs"]
mod tests;
