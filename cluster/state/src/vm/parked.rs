//! Parked VMs: they have shut down for a drain or a preemption, and wait for a node.
//!
//! Such a VM stays in its node's plan as stopped, so the agent leaves its disk alone. Users see it as
//! pending, because clients take a stopped VM for one whose work is done.

use blixard_api::vm::{Desired, Phase};

use crate::{Departure, Observed, Outcome, State, VmRecord};

impl VmRecord {
    /// Whether it is parked.
    pub fn is_parked(&self) -> bool {
        self.upkeep.parked_since > 0
    }

    /// Whether its node has confirmed that it no longer runs there.
    pub fn is_released(&self) -> bool {
        self.upkeep.leaving.is_some_and(|leaving| leaving.released)
    }

    /// Whether it is on a node. Otherwise [`Self::node`] is only the one that it had last.
    pub fn has_node(&self) -> bool {
        !self.is_released() || self.is_parked()
    }

    /// Generation of the first plan whose report can release it; 0 if it has not ended to get another node. A
    /// VM that moves with its data is never released, so it keeps its room and its volumes.
    pub fn halted_since(&self) -> u64 {
        let stays = self.desired == Desired::Gone || self.is_stopped_for_move();
        if stays { 0 } else { self.unlisted_since.max(self.upkeep.parked_since) }
    }

    /// Ends its eviction, because a user stops or removes it.
    pub(crate) fn cancel_eviction(&mut self) {
        if self.is_parked() {
            self.observed = Observed { phase: Phase::Stopped, ..Observed::nothing(self.start) };
        }
        if self.unlisted_since == 0 {
            self.stay();
        }
    }

    fn stay(&mut self) {
        self.upkeep.leaving = None;
        self.upkeep.parked_since = 0;
    }
}

impl State {
    /// Parks an evicted VM that has just ended.
    pub(crate) fn park(&mut self, vm: &mut VmRecord) {
        let generation = self.touch_plan(vm.node);
        if vm.desired != Desired::Running {
            return vm.stay();
        }
        let reason = match vm.upkeep.leaving.map(|leaving| leaving.why) {
            Some(Departure::Preempted) => "a VM of higher priority has preempted it; it waits for room",
            Some(Departure::Moved) => "it was shut down, and moves to another node with its data",
            _ => "it was shut down for a drain, and waits for room",
        };
        vm.upkeep.parked_since = generation;
        vm.observed = Observed { reason: Some(reason.into()), ..Observed::nothing(vm.observed.start) };
    }

    /// Starts a parked VM on its own node, even if that is cordoned.
    pub(crate) fn resume(&mut self, mut vm: VmRecord) -> Outcome {
        self.has_room_again(&vm)?;
        if !vm.stored.is_empty() {
            self.check_volumes_on(&vm, vm.node)?;
            self.take_volumes(&vm);
        }
        vm.stay();
        self.restart_vm(vm)
    }
}
