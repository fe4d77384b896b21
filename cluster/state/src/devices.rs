//! PCI devices that hosts offer and VMs get. The scheduler counts them; each agent chooses among its own.

use std::collections::BTreeMap;

use blixard_agent_api::HostReport;
use blixard_api::cluster::NodeDevices;
use blixard_api::placement::{ALL_DEVICES, Placement};
use blixard_vmm_api::config::HOST_FUNCTIONS_MAX;

use crate::moves::MoveRefusal;
use crate::scheduler::{Explanation, Reason, device_key};
use crate::{Command, NodeChange, NodeId, NodeRecord, State, VmRecord};

impl VmRecord {
    /// Whether it gets devices of its host. That changes only while it is stopped.
    pub fn has_devices(&self) -> bool {
        !self.spec.placement.devices.is_empty()
    }

    /// Checks that a copy of its memory would be complete.
    pub(crate) fn check_no_devices(&self) -> Result<(), MoveRefusal> {
        if self.has_devices() { Err(MoveRefusal::Devices(self.name.clone())) } else { Ok(()) }
    }
}

impl State {
    /// If a node has too few free devices of a requested kind, why a further one there is unusable.
    pub fn unusable_device(&self, node: NodeId, placement: &Placement) -> Option<&str> {
        let (causes, room) = (&self.node(node)?.offer.unusable_devices, self.view.node(node)?);
        let is_short = |kind: &str, count| !room.has_accelerators(&[(device_key(kind), count)].into());
        let mut short = placement.devices.iter().filter(|(kind, count)| is_short(kind, **count));
        short.find_map(|(kind, _)| causes.get(kind)).map(String::as_str)
    }

    /// The reason why a node refuses a VM, in words.
    pub(crate) fn refusal_words(&self, node: NodeId, reason: Reason, placement: &Placement) -> String {
        let words = Explanation::words(reason, placement);
        match self.unusable_device(node, placement).filter(|_| reason == Reason::Accelerators) {
            Some(cause) => format!("{words}; {cause}"),
            None => words,
        }
    }

    /// The commands that record the devices of a host, if they have changed.
    pub fn device_news(&self, node: NodeId, report: &HostReport) -> Vec<Command> {
        let Some(offer) = self.node(node).map(|record| &record.offer) else { return Vec::new() };
        let causes = (offer.unusable_devices != report.unusable_devices)
            .then(|| NodeChange::UnusableDevices(report.unusable_devices.clone()));
        let counts = (offer.devices != report.devices).then(|| NodeChange::Devices(report.devices.clone()));
        // The causes come first, so that each refusal after a lower count has its cause.
        causes.into_iter().chain(counts).map(|change| Command::Node { node, change }).collect()
    }

    /// The devices of a node, and how many of them its VMs have.
    pub fn devices_of(&self, node: &NodeRecord) -> BTreeMap<String, NodeDevices> {
        let used = |kind| self.view.node(node.id)?.used_accelerators.get(&device_key(kind)).copied();
        let offers = node.offer.devices.iter();
        offers
            .map(|(kind, count)| {
                (kind.clone(), NodeDevices { offered: *count, used: used(kind).unwrap_or(0) })
            })
            .collect()
    }

    /// Decides which devices a request means, so that a VM gets the same on each node and at each start.
    /// The devices of `before` stay devices, and its accelerators stay counted unless their number changes.
    pub fn resolve_devices(&self, placement: &mut Placement, before: Option<&Placement>) {
        let is_device = |kind: &str, count: u32| {
            // `node set` cannot remove a kind, only set it to 0.
            let counts = |all: &BTreeMap<String, u32>| all.get(kind).is_some_and(|count| *count > 0);
            before.is_none_or(|before| before.accelerators.get(kind) != Some(&count))
                && self.nodes().any(|node| node.offer.devices.contains_key(kind))
                && !self.nodes().any(|node| counts(&node.offer.policy.accelerators))
        };
        let Placement { accelerators, devices, constraints, .. } = placement;
        let moves = |kind: &String, count: &mut u32| {
            let had = before.and_then(|before| before.devices.get(kind));
            // If a request sets a kind in both lists, it stays there, and the node refuses the request.
            let is_set_twice = devices.get(kind).is_some_and(|now| Some(now) != had);
            *count > 0 && !is_set_twice && (had.is_some() || is_device(kind.as_str(), *count))
        };
        let moved: Vec<_> = accelerators.extract_if(.., moves).collect();
        devices.extend(moved);
        for (kind, count) in devices.iter_mut().filter(|(_, count)| **count == ALL_DEVICES) {
            let nodes = self.view.nodes().map(|node| &node.info).filter(|node| node.takes());
            let allowed = nodes.filter(|node| constraints.iter().all(|it| it.holds(node.label(&it.key))));
            let key = device_key(kind);
            // Without any, the scheduler refuses the request for one and gives the reason.
            *count = allowed.filter_map(|node| node.accelerators.get(&key).copied()).fold(1, u32::max);
            *count = (*count).min(u32::try_from(HOST_FUNCTIONS_MAX).unwrap_or(1));
        }
    }
}

#[cfg(test)]
#[path = "devices_test.rs"]
mod tests;
