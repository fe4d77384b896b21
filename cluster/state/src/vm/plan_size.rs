//! How much of the plan of its node a VM takes.

use crate::table::private_index;
use std::collections::BTreeMap;

use crate::project::outbound::rules_plan_bytes;
use crate::vm::running;
use crate::{NodeId, PLAN_BYTES_MAX, Refusal, State, VmRecord};

private_index! {
    /// Upper bound of the size of each node's plan, in bytes.
    PlanBytes(BTreeMap<NodeId, u64>);
}

/// Most bytes that a VM adds to a plan, not counting its command lines, environment, health check and
/// modules.
const VM_PLAN_BYTES: u64 = 1200;
/// Bytes that the modules of its kernel add, if it has them.
const MODULE_IMAGE_BYTES: u64 = 140;
/// Most bytes that each further nic adds.
const NIC_BYTES: usize = 400;

impl PlanBytes {
    pub(crate) fn add(&mut self, node: NodeId, more: u64) {
        let bytes = self.0.entry(node).or_default();
        *bytes = bytes.saturating_add(more);
    }

    pub(crate) fn subtract(&mut self, node: NodeId, less: u64) {
        let bytes = self.0.entry(node).or_default();
        *bytes = bytes.saturating_sub(less);
        if *bytes == 0 {
            self.0.remove(&node);
        }
    }
}

impl State {
    /// Checks whether the plan of a node can grow by this many bytes.
    pub(crate) fn check_plan_room(&self, node: NodeId, more: u64) -> Result<(), Refusal> {
        let rules = self.projects_on(node).map(|project| rules_plan_bytes(project, self.outbound(project)));
        let planned =
            rules.chain(self.plan_bytes.get(&node).copied()).chain([self.incoming_on(node).plan_bytes]);
        let bytes = planned.fold(more, u64::saturating_add);
        if more > 0 && bytes > PLAN_BYTES_MAX { Err(Refusal::PlanFull) } else { Ok(()) }
    }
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
