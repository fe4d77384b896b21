//! Decides which VMs of a service get new connections.

use blixard_api::service::BackendState;
use blixard_api::vm::{Desired, Phase};
use blixard_netd_api::routing::ServiceSpec;
use blixard_vmm_api::health::HealthState;

use super::ServiceRecord;
use crate::plan::vm::port_spec;
use crate::{NodeId, NodeStatus, Outcome, State, VmRecord};

impl VmRecord {
    /// Its state as a backend if its node is up.
    pub(super) fn backend_state(&self) -> BackendState {
        let observed = &self.observed;
        if self.has_ended() || self.unlisted_since > 0 || self.is_parked() || self.is_rescue() {
            return BackendState::Stopped;
        }
        if self.desired != Desired::Running
            || self.upkeep.leaving.is_some()
            || self.upkeep.withdrawal.is_some()
        {
            return BackendState::Leaving;
        }
        match (observed.phase, observed.health.as_ref().map(|health| health.state)) {
            _ if observed.start != self.start => BackendState::Starting,
            (Phase::Stopping, _) => BackendState::Leaving,
            (Phase::Paused | Phase::Suspended, _) => BackendState::Unreachable,
            _ if self.inactive.is_some() => BackendState::Unreachable,
            (Phase::Running, Some(HealthState::Healthy)) => BackendState::Serving,
            (Phase::Running, Some(HealthState::Unhealthy)) => BackendState::Unhealthy,
            (Phase::Running, None) if self.upkeep.warm_start == self.start => BackendState::Serving,
            (Phase::Running, None) if self.config().health.is_none() => BackendState::Warming,
            _ => BackendState::Starting,
        }
    }

    /// Whether it runs without a health check, and its node has not found it fit for services in this start.
    pub(super) fn is_cold(&self) -> bool {
        self.backend_state() == BackendState::Warming
    }
}

impl State {
    /// Whether a VM gets new connections of the services that select it.
    pub fn backend_state(&self, vm: &VmRecord) -> BackendState {
        let is_up = self.node(vm.node).is_some_and(|node| node.offer.status == NodeStatus::Up);
        let own = vm.backend_state();
        if is_up || own == BackendState::Stopped { own } else { BackendState::Unreachable }
    }

    /// Whether services or a shared name wait for a VM without a health check to listen.
    pub fn is_warming(&self, vm: &VmRecord) -> bool {
        vm.is_cold() && (vm.upkeep.shares_name || !self.service_index.selecting(vm).is_empty())
    }

    /// The VMs with the lowest rank get all new connections. A doubtful VM is better than none: its node may
    /// be suspected only because the process restarts, and its tunnels may work before it has reported that.
    fn rank(&self, vm: &VmRecord, from: NodeId) -> Option<u8> {
        let is_reached = self.reaches(from, vm.node);
        if !is_reached {
            self.peer_spec(from).and(self.peer_spec(vm.node))?;
        }
        match (self.node(vm.node)?.offer.status, vm.backend_state()) {
            (NodeStatus::Up, BackendState::Serving) if is_reached => Some(0),
            (NodeStatus::Up, BackendState::Warming) if is_reached => Some(1),
            (NodeStatus::Up | NodeStatus::Suspected, BackendState::Serving | BackendState::Warming) => {
                Some(2)
            }
            _ => None,
        }
    }

    /// A service as the host of a node needs it, with all published ports.
    pub fn service_spec(&self, service: &ServiceRecord, node: NodeId) -> ServiceSpec {
        let best = self.members_of(service).filter_map(|vm| self.rank(vm, node)).min();
        let is_fit = |vm: &VmRecord| best.is_some() && self.rank(vm, node) == best;
        let is_near = |vm: &VmRecord| self.share_zone(node, vm.node);
        let stays_in_zone =
            service.spec.prefer_zone && self.members_of(service).any(|vm| is_near(vm) && is_fit(vm));
        let (mut backends, mut draining) = (Vec::new(), Vec::new());
        for vm in self.members_of(service) {
            let list = match self.backend_state(vm) {
                _ if is_fit(vm) && (!stays_in_zone || is_near(vm)) => &mut backends,
                // It keeps the connections that it got while this zone had no VM.
                _ if is_fit(vm) => &mut draining,
                BackendState::Leaving | BackendState::Warming => &mut draining,
                _ => continue,
            };
            list.extend(
                vm.nics().filter(|nic| nic.network == service.nic.network).flat_map(|nic| nic.addresses()),
            );
        }
        let published = service.spec.ports.iter().map(port_spec).collect();
        ServiceSpec { address: service.nic.v4, address6: Some(service.nic.v6), published, backends, draining }
    }

    pub(crate) fn warmed(&mut self, mut vm: VmRecord, start: u64) -> Outcome {
        if vm.start != start || !vm.is_cold() {
            return Self::unchanged(vm);
        }
        vm.upkeep.warm_start = start;
        self.changed_vm(vm)
    }
}
