//! VMs with `spec.expiry`. The state records when each one expires. The leader compares that with its clock.

use std::sync::Arc;

use blixard_agent_api::Inactive;
use blixard_api::VmId;
use blixard_api::expiry::{ExpiryAction, RenewVm};
use blixard_api::vm::Desired;
use serde::{Deserialize, Serialize};

use crate::{Outcome, Refusal, State, VmRecord};

/// When a VM expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deadline {
    /// The revision at which a user has set or renewed the expiry.
    pub renewed: u64,
    /// The moment in milliseconds of Unix time. Absent while the time does not pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// The VM is from a backup, and its time does not pass before its first start or renewal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_start: bool,
}

impl VmRecord {
    /// Whether its time to live passes.
    fn ages(&self, action: ExpiryAction) -> bool {
        match action {
            ExpiryAction::Remove => {
                let is_suspended_fork = self.start == 0 && self.fork.is_some();
                // A host may be unable to resume it. A sleeping VM counts as running.
                let is_saved = self.is_suspended() && !self.observed.asleep;
                self.desired != Desired::Gone
                    && !is_saved
                    && self.inactive != Some(Inactive::Suspended)
                    && !is_suspended_fork
            }
            ExpiryAction::Suspend => {
                let goes_on = !self.has_ended() || self.restarts_by_itself();
                self.desired == Desired::Running && self.inactive.is_none() && goes_on
            }
            ExpiryAction::Unknown(_) => false,
        }
    }
}

impl State {
    /// When a VM expires, in milliseconds of Unix time. A restored state does not know whether an expiry was
    /// renewed or removed since, so it removes the VM only after another renewal.
    pub fn expires_at_ms(&self, vm: &VmRecord) -> Option<u64> {
        let (expiry, deadline) = (vm.spec.expiry?, vm.deadline?);
        let may_be_outdated =
            expiry.action == ExpiryAction::Remove && self.is_before_recovery(deadline.renewed);
        deadline.at_ms.filter(|_| !may_be_outdated)
    }

    /// Whether the action of a VM's expiry is possible now. For example, a copy of its disk delays a removal.
    pub fn can_expire(&self, vm: &VmRecord) -> bool {
        match vm.spec.expiry.map(|expiry| expiry.action) {
            Some(ExpiryAction::Remove) => self.check_copied(vm).is_ok(),
            Some(ExpiryAction::Suspend) => vm.check_no_devices().is_ok() && self.check_inactive(vm).is_ok(),
            Some(ExpiryAction::Unknown(_)) | None => false,
        }
    }

    /// Begins or stops the time to live. Called for each record that is stored.
    pub(crate) fn follow_expiry(&self, vm: &mut VmRecord) {
        vm.deadline = vm.spec.expiry.map(|expiry| {
            let Deadline { renewed, at_ms, awaits_start } =
                vm.deadline.unwrap_or(Deadline { renewed: self.revision, at_ms: None, awaits_start: false });
            let awaits_start = awaits_start && vm.start == 0;
            let at_ms = at_ms.unwrap_or(self.now_ms.saturating_add(expiry.ttl_ms));
            Deadline {
                renewed,
                at_ms: (vm.ages(expiry.action) && !awaits_start).then_some(at_ms),
                awaits_start,
            }
        });
    }

    pub(crate) fn renew_vm(&mut self, id: VmId, renewal: RenewVm, if_generation: Option<u64>) -> Outcome {
        let mut vm = self.changeable(id, if_generation)?;
        if vm.desired == Desired::Gone {
            return Err(Refusal::Leaving(vm.name));
        }
        let (present, wanted) = (vm.spec.expiry, renewal.applied_to(vm.spec.expiry));
        let shortens = wanted.is_some_and(|wanted| {
            let at_ms = self.now_ms.saturating_add(wanted.ttl_ms);
            present.is_none() || self.expires_at_ms(&vm).is_some_and(|known| known > at_ms)
        });
        if (renewal.extend_only && shortens) || present.or(wanted).is_none() {
            return Self::unchanged(vm);
        }
        // A mere renewal keeps the generation, because a new one would end a move of the VM.
        if wanted != present {
            Arc::make_mut(&mut vm.spec).expiry = wanted;
            if let Some(running) = &mut vm.running {
                running.spec.expiry = wanted;
            }
            vm.generation = vm.generation.saturating_add(1);
        }
        vm.deadline = None;
        self.changed_vm(vm)
    }

    pub(crate) fn expire(&mut self, vm: VmRecord, seen: Deadline) -> Outcome {
        let is_current = vm.deadline == Some(seen) && self.expires_at_ms(&vm).is_some();
        match vm.spec.expiry.filter(|_| is_current).map(|expiry| expiry.action) {
            Some(ExpiryAction::Remove) => self.delete_vm(vm.id, true, None),
            Some(ExpiryAction::Suspend) => self.set_inactive(vm.id, Some(Inactive::Suspended)),
            Some(ExpiryAction::Unknown(_)) | None => Self::unchanged(vm),
        }
    }
}

#[cfg(test)]
#[path = "expiry_test.rs"]
mod tests;
