//! Removes VMs with `spec.auto_remove` after their end. The leader measures the delay and asks the hooks.

use blixard_api::vm::{Desired, Phase};
use serde::{Deserialize, Serialize};

use crate::{Outcome, State, VmRecord};

/// Identifies the situation for which the leader has decided to remove a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    /// The start that has ended.
    pub start: u64,
    /// The generation that the hooks have seen.
    pub generation: u64,
    /// See [`Upkeep::holds`](crate::Upkeep::holds).
    pub holds: u64,
}

impl VmRecord {
    /// Returns its ending if it waits for its automatic removal.
    pub fn ending(&self) -> Option<Ending> {
        if !self.is_over() || self.desired == Desired::Gone || self.spec.auto_remove.is_none() {
            return None;
        }
        // In these cases the workload is still to run, or to continue from saved memory.
        let is_unfinished = self.start == 0
            || self.is_rescue()
            || self.never_forked()
            || self.observed.phase == Phase::Suspended;
        let ending = Ending { start: self.start, generation: self.generation, holds: self.upkeep.holds };
        (!is_unfinished).then_some(ending)
    }
}

impl State {
    pub(crate) fn hold(&mut self, mut vm: VmRecord) -> Outcome {
        if vm.ending().is_none() {
            return Self::unchanged(vm);
        }
        vm.upkeep.holds = vm.upkeep.holds.saturating_add(1);
        self.changed_vm(vm)
    }

    pub(crate) fn auto_remove(&mut self, vm: VmRecord, ending: Ending) -> Outcome {
        if vm.ending() == Some(ending) { self.delete_vm(vm.id, false, None) } else { Self::unchanged(vm) }
    }
}

#[cfg(test)]
#[path = "auto_remove_test.rs"]
mod tests;
