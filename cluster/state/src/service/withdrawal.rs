//! Takes a VM out of its services before its guest is asked to stop.
//!
//! A stop, a restart or an eviction changes the record at once, so hosts send the VM no new connections. Its
//! plan keeps the running start until its node ends the withdrawal.

use blixard_api::service::BackendState;
use serde::{Deserialize, Serialize};

use crate::vm::running::{Config, Running};
use crate::{Outcome, State, VmRecord};

/// A start that continues although it is no longer wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withdrawal {
    /// The start.
    pub start: u64,
    /// The revision at which the VM has left its services.
    pub since: u64,
    /// Time for open requests once all hosts know that, in milliseconds.
    pub drain_ms: u64,
}

impl VmRecord {
    /// The start that its plan has.
    pub(crate) fn planned_start(&self) -> u64 {
        self.upkeep.withdrawal.map_or(self.start, |withdrawal| withdrawal.start)
    }

    /// What that start runs with.
    pub(crate) fn planned_config(&self) -> Config<'_> {
        let running = self.running.as_deref().filter(|running| running.start == self.planned_start());
        running.map_or_else(|| self.config(), Running::config)
    }
}

impl State {
    /// Delays the end of a VM's start if it gets connections of services, or shares a name. A stop without a
    /// grace time is not delayed. The caller changes the plan.
    pub(crate) fn withdraw(&self, vm: &mut VmRecord, grace_ms: u64) {
        let new = self.vm(vm.id).filter(|stored| stored.takes_requests()).and_then(|stored| {
            let drain_ms = self.services_of(stored).iter().map(|service| service.spec.drain_ms).max();
            let drain_ms = drain_ms.or_else(|| self.name_drain_ms(stored))?;
            Some(Withdrawal { start: stored.start, since: self.revision, drain_ms })
        });
        vm.upkeep.withdrawal = vm.upkeep.withdrawal.or(new).filter(|_| grace_ms > 0);
    }

    pub(crate) fn withdrawn(&mut self, mut vm: VmRecord, since: u64) -> Outcome {
        if vm.upkeep.withdrawal.take_if(|withdrawal| withdrawal.since == since).is_none() {
            return Self::unchanged(vm);
        }
        self.touch_plan(vm.node);
        self.changed_vm(vm)
    }

    /// Ends the withdrawal of a VM that has ended or moved. Another agent would run the old start again.
    pub(crate) fn forget_withdrawal(&mut self, vm: &mut VmRecord) {
        let has_moved =
            || self.vm(vm.id).is_none_or(|stored| (stored.node, stored.epoch) != (vm.node, vm.epoch));
        if vm.upkeep.withdrawal.is_some() && (vm.backend_state() == BackendState::Stopped || has_moved()) {
            vm.upkeep.withdrawal = None;
            self.touch_plan(vm.node);
        }
    }
}
