//! VMs that a user has paused or suspended. Their start has not ended, so they keep their volumes and
//! addresses, and nothing restarts or removes them.

use blixard_agent_api::Inactive;
use blixard_agent_api::report::ReasonKind;
use blixard_api::VmId;
use blixard_api::vm::{Desired, Phase};

use crate::moves::MoveRefusal;
use crate::{Observed, Outcome, Refusal, State, VmRecord};

impl Observed {
    /// Whether it reports a suspension that has failed.
    pub fn is_failed_suspension(&self) -> bool {
        self.cause() == Some(ReasonKind::SuspensionFailed)
    }
}

impl VmRecord {
    /// Whether its guest has run, and its memory is on its host's disk. A suspended fork has not run.
    pub fn is_suspended(&self) -> bool {
        self.is_suspension(&self.observed)
    }

    pub(crate) fn is_suspension(&self, observed: &Observed) -> bool {
        observed.phase == Phase::Suspended && observed.start > 0 && !self.never_forked()
    }

    /// Whether it is suspended and is to stay so. It then needs no memory and no vCPUs.
    pub fn stays_suspended(&self) -> bool {
        self.is_suspended() && self.inactive == Some(Inactive::Suspended)
    }

    /// Whether its memory may be on its host's disk.
    pub(crate) fn may_be_suspended(&self) -> bool {
        self.is_suspended() || self.inactive == Some(Inactive::Suspended)
    }

    /// Whether its newest start has begun, and is to go on.
    fn goes_on(&self) -> bool {
        let stays = self.desired == Desired::Running && self.upkeep.leaving.is_none();
        stays && self.observed.start == self.start && !self.has_ended()
    }
}

impl State {
    pub(crate) fn set_inactive(&mut self, id: VmId, inactive: Option<Inactive>) -> Outcome {
        let mut vm = self.changeable(id, None)?;
        if vm.desired == Desired::Gone {
            return Err(Refusal::Leaving(vm.name));
        }
        if inactive == Some(Inactive::Suspended) && vm.waits_with_memory() && vm.upkeep.resumption.is_some() {
            (vm.upkeep.resumption, vm.generation) = (None, vm.generation.saturating_add(1));
            return self.changed_vm(vm);
        }
        if vm.inactive == inactive {
            return if vm.has_ended() {
                Err(MoveRefusal::NotRunning(vm.name).into())
            } else {
                Self::unchanged(vm)
            };
        }
        if inactive == Some(Inactive::Suspended) {
            vm.check_no_devices()?;
        }
        match inactive {
            Some(_) => self.check_inactive(&vm)?,
            None if vm.stays_suspended() => self.has_room_again(&vm)?,
            None => {}
        }
        // Clients that wait would take the failure of an earlier attempt for that of this one.
        if vm.observed.is_failed_suspension() {
            (vm.observed.reason, vm.observed.cause) = (None, None);
        }
        vm.inactive = inactive;
        vm.generation = vm.generation.saturating_add(1);
        self.touch_plan(vm.node);
        self.changed_vm(vm)
    }

    pub(crate) fn check_inactive(&self, vm: &VmRecord) -> Result<(), MoveRefusal> {
        self.check_agent_moves(vm.node)?;
        if let Some(other) = vm.inactive {
            let is = if other == Inactive::Paused { "paused" } else { "suspended" }.into();
            return Err(MoveRefusal::Inactive { vm: vm.name.clone(), is });
        }
        let has_guest = matches!(vm.observed.phase, Phase::Running | Phase::Paused | Phase::Suspended);
        if !vm.goes_on() || !has_guest || vm.never_forked() {
            return Err(MoveRefusal::NotRunning(vm.name.clone()));
        }
        Ok(())
    }

    /// Ends a pause or suspension together with its start. Called for each record that is stored.
    pub(crate) fn forget_inactive(&mut self, vm: &mut VmRecord) {
        let has_failed = vm.inactive == Some(Inactive::Suspended)
            && vm.observed.phase == Phase::Running
            && vm.observed.is_failed_suspension();
        if vm.inactive.is_some() && (!vm.goes_on() || has_failed) {
            vm.inactive = None;
            self.touch_plan(vm.node);
        }
    }
}
