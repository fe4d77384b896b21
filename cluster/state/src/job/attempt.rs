//! When an attempt is over, and with which result.
//!
//! The cluster starts the VM of an attempt once. Whatever would start another VM again ends the attempt
//! instead, so only the retries of a job repeat its work.

use blixard_api::VmId;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::{Desired, Phase};
use blixard_vmm_api::ExitReason;

use crate::events::{departure, how_it_ended};
use crate::vm::disk::Cause;
use crate::{Departure, State, VmRecord};

/// How an attempt has ended.
pub(super) struct End {
    pub(super) code: Option<u8>,
    /// Why it has failed; `None` if it has not.
    pub(super) failure: Option<String>,
    pub(super) may_retry: bool,
}

impl State {
    /// Whether this VM is an attempt whose result is not recorded yet. Its labels cannot tell, because users
    /// can change them.
    pub fn is_attempt(&self, vm: VmId) -> bool {
        self.job_index.attempts.contains(&vm)
    }

    /// Whether this VM is an attempt whose workload may have begun, so that the cluster must not start it
    /// again. That holds once a plan lists the VM, because the report of its start can be lost.
    pub fn runs_once(&self, vm: &VmRecord) -> bool {
        let why = vm.upkeep.leaving.map(|leaving| leaving.why);
        let has_not_begun = matches!(why, Some(Departure::Waiting | Departure::Refused));
        self.is_attempt(vm.id) && !has_not_begun
    }

    /// Whether the VM of an attempt has ended for good, so that its node can read its last output.
    pub fn attempt_has_ended(&self, vm: &VmRecord) -> bool {
        vm.is_over() || (self.runs_once(vm) && (vm.has_ended() || vm.unlisted_since > 0))
    }

    /// Why an attempt must end although no node will report the end of its VM.
    pub fn attempt_obstacle(&self, vm: &VmRecord) -> Option<String> {
        if self.runs_once(vm) && self.is_lost_with_node(vm) {
            return Some(format!("its node {} was lost", self.node_name(vm.node)));
        }
        self.snapshot_problem(vm)
    }

    /// Whether the node of a VM is down, and the VM is known not to run there any more.
    pub fn is_lost_with_node(&self, vm: &VmRecord) -> bool {
        let freezes = vm.spec.placement.on_node_loss == OnNodeLoss::Restart && !vm.may_run_on();
        freezes && self.cause_to_move(vm) == Cause::NodeLost
    }

    /// The result of the attempt with this VM; `None` while it may still run.
    pub(super) fn end_of_attempt(&self, vm: &VmRecord) -> Option<End> {
        let may_retry = vm.desired != Desired::Stopped;
        if !self.attempt_has_ended(vm) {
            return self.attempt_obstacle(vm).map(|why| End { code: None, failure: Some(why), may_retry });
        }
        let observed = &vm.observed;
        let eviction = vm.upkeep.leaving.filter(|_| may_retry).map(|leaving| departure(leaving.why));
        // A guest with an older init reports no exit code. Neither does one that is evicted while it boots.
        let is_clean = observed.phase == Phase::Stopped
            && observed.exit == Some(ExitReason::PowerOff)
            && eviction.is_none();
        let code = observed.workload.map(|exit| exit.shell_code()).or(is_clean.then_some(0));
        let failure = if !may_retry {
            Some("its VM was stopped".into())
        } else if code == Some(0) && observed.phase == Phase::Stopped && !observed.interrupted {
            None
        } else {
            Some(eviction.map_or_else(|| how_it_ended(observed), |why| format!("its VM was stopped: {why}")))
        };
        Some(End { code, failure, may_retry })
    }
}

#[cfg(test)]
#[path = "attempt_test.rs"]
mod tests;
