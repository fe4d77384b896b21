//! Replicas without a service share a name. One that is marked for it joins and leaves that name as a VM does
//! a service: it warms up first, and is drained before it stops.

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::SERVICE;
use blixard_api::service::{BackendState, DRAIN_MS_DEFAULT, NAME_TTL_SECONDS};

use crate::{Outcome, State, VmRecord};

/// Clients may use an address for as long as they may keep it, and their requests need time too.
const DRAIN_MS: u64 = NAME_TTL_SECONDS as u64 * 1000 + DRAIN_MS_DEFAULT;

impl VmRecord {
    /// Whether its name should lead only to other replicas at the moment.
    pub fn is_withheld(&self) -> bool {
        self.upkeep.shares_name && self.backend_state() != BackendState::Serving
    }

    pub(super) fn takes_requests(&self) -> bool {
        matches!(self.backend_state(), BackendState::Serving | BackendState::Warming)
    }

    /// Its application, and its entry there.
    fn entry(&self) -> Option<(&String, &String)> {
        self.spec.labels.get(APP_LABEL).zip(self.spec.labels.get(SERVICE))
    }
}

impl State {
    /// Whether a VM should get [`VmChange::ShareName`](crate::VmChange::ShareName) before it starts or stops.
    pub fn should_share_name(&self, vm: &VmRecord) -> bool {
        !vm.upkeep.shares_name && self.has_deputy(vm) && self.services_of(vm).is_empty()
    }

    /// Whether another replica can take the requests of a VM.
    fn has_deputy(&self, vm: &VmRecord) -> bool {
        let Some(entry) = vm.entry().filter(|_| vm.nic.is_some()) else { return false };
        let mut others = self.vms_of(&vm.project, None).filter(|other| other.id != vm.id);
        others.any(|other| other.takes_requests() && other.entry() == Some(entry))
    }

    /// For how long a VM without a service goes on after it has left its name.
    pub(super) fn name_drain_ms(&self, vm: &VmRecord) -> Option<u64> {
        (vm.upkeep.shares_name && self.has_deputy(vm)).then_some(DRAIN_MS)
    }

    pub(crate) fn share_name(&mut self, mut vm: VmRecord) -> Outcome {
        if std::mem::replace(&mut vm.upkeep.shares_name, true) {
            return Self::unchanged(vm);
        }
        self.changed_vm(vm)
    }
}
