//! What the state derives from its VMs: indexes, and how much of a quota and of a plan they take.

use blixard_api::VmId;
use blixard_api::project::Usage;

use crate::project::outbound::rules_plan_bytes;
use crate::vm::running;
use crate::{NodeId, PLAN_BYTES_MAX, Refusal, State, VmRecord};

/// Most bytes that a VM adds to a plan, not counting its command lines, environment, health check and
/// modules.
const VM_PLAN_BYTES: u64 = 1200;
/// Bytes that the modules of its kernel add, if it has them.
const MODULE_IMAGE_BYTES: u64 = 140;
/// Most bytes that each further nic adds.
const NIC_BYTES: usize = 400;

impl State {
    pub(crate) fn index(&mut self, vm: &VmRecord) {
        self.names.entry(vm.project.clone()).or_default().insert(vm.name.clone(), vm.id);
        for nic in vm.nics() {
            self.hosts.entry(nic.network.clone()).or_default().insert(nic.host, vm.id);
        }
        self.count_usage(&vm.project, &vm.largest(), Usage::plus);
        self.nics.insert((nic_part(vm.id), vm.id));
        self.forks.extend(vm.fork.map(|fork| (fork.of, vm.id)));
        self.volume_index.add_user(vm);
        self.ports.add(vm);
        let bytes = self.plan_bytes.entry(vm.node).or_default();
        *bytes = bytes.saturating_add(vm_plan_bytes(vm));
        self.node_vms.entry(vm.node).or_default().insert(vm.id);
        *self.node_projects.entry(vm.node).or_default().entry(vm.project.clone()).or_default() += 1;
    }

    pub(crate) fn unindex(&mut self, vm: &VmRecord) {
        self.view.take(vm.node, vm.id);
        self.count_usage(&vm.project, &vm.largest(), Usage::minus);
        self.nics.remove(&(nic_part(vm.id), vm.id));
        if let Some(fork) = vm.fork {
            self.forks.remove(&(fork.of, vm.id));
        }
        self.volume_index.remove_user(vm);
        self.ports.remove(vm);
        if let Some(vms) = self.node_vms.get_mut(&vm.node) {
            vms.remove(&vm.id);
            if vms.is_empty() {
                self.node_vms.remove(&vm.node);
            }
        }
        let bytes = self.plan_bytes.entry(vm.node).or_default();
        *bytes = bytes.saturating_sub(vm_plan_bytes(vm));
        if *bytes == 0 {
            self.plan_bytes.remove(&vm.node);
        }
        if let Some(projects) = self.node_projects.get_mut(&vm.node) {
            match projects.get_mut(&vm.project) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(projects.remove(&vm.project)),
            }
            if projects.is_empty() {
                self.node_projects.remove(&vm.node);
            }
        }
        if let Some(names) = self.names.get_mut(&vm.project) {
            names.remove(&vm.name);
            if names.is_empty() {
                self.names.remove(&vm.project);
            }
        }
        for nic in vm.nics() {
            let Some(hosts) = self.hosts.get_mut(&nic.network) else { continue };
            hosts.remove(&nic.host);
            if hosts.is_empty() {
                self.hosts.remove(&nic.network);
            }
        }
    }

    pub(crate) fn has_vms_on(&self, project: &str, node: NodeId) -> bool {
        self.node_projects.get(&node).is_some_and(|projects| projects.contains_key(project))
    }

    /// Checks whether the plan of a node can grow by this many bytes.
    pub(crate) fn check_plan_room(&self, node: NodeId, more: u64) -> Result<(), Refusal> {
        let projects = self.node_projects.get(&node).into_iter().flatten();
        let rules = projects.map(|(project, _)| rules_plan_bytes(project, self.outbound(project)));
        let planned =
            rules.chain(self.plan_bytes.get(&node).copied()).chain([self.incoming_on(node).plan_bytes]);
        let bytes = planned.fold(more, u64::saturating_add);
        if more > 0 && bytes > PLAN_BYTES_MAX { Err(Refusal::PlanFull) } else { Ok(()) }
    }
}

/// The part of an id that is in [`NicId`](blixard_netd_api::NicId).
pub(crate) fn nic_part(vm: VmId) -> u128 {
    vm.to_u128() & ((1 << 50) - 1)
}

/// What a disk that grows adds to a plan.
const GROWING_BYTES: u64 = 48;

/// Upper bound of the bytes that a VM adds to its node's plan, now or after its next start.
pub(crate) fn vm_plan_bytes(vm: &VmRecord) -> u64 {
    let running = vm.running.as_deref().map_or(0, |running| config_bytes(running.config()));
    let modules = vm.pins.module_image.map_or(0, |_| MODULE_IMAGE_BYTES);
    let bytes = u64::try_from(config_bytes(vm.wanted()).max(running)).unwrap_or(u64::MAX);
    let growing = if vm.spec.disk_grows() { GROWING_BYTES } else { 0 };
    (VM_PLAN_BYTES + modules + growing).saturating_add(bytes)
}

fn config_bytes(config: running::Config<'_>) -> usize {
    let json = |length: Result<Vec<u8>, serde_json::Error>| length.map_or(0, |text| text.len());
    let health = config.health.map_or(0, |check| json(serde_json::to_vec(check)));
    let words = json(serde_json::to_vec(&config.workload)) + json(serde_json::to_vec(&config.spec.cmdline));
    // A plan has ids instead of names, and more about each port.
    let attached =
        if config.attachments.is_empty() { 0 } else { 2 * json(serde_json::to_vec(config.attachments)) };
    let parameters: usize = config.pins.parameters.iter().map(|word| word.len() + 1).sum();
    let stack = crate::volume::stack::planned(config.attachments);
    let stacked = if stack.is_empty() { 0 } else { json(serde_json::to_vec(&stack)) };
    let wanted = &config.spec.placement.devices;
    let devices = if wanted.is_empty() { 0 } else { json(serde_json::to_vec(&("devices", wanted))) };
    words
        + parameters
        + health
        + attached
        + stacked
        + devices
        + config.attachments.more_nics.len() * NIC_BYTES
}
