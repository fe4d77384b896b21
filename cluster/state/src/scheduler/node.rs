//! One node as the scheduler sees it: its VMs, and the room that they take.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::VmId;

use super::model::{NodeInfo, Placed, Resource, Size};

/// Fullness of a node whose scarcest resource is used up.
pub const FULL: u16 = 1000;

/// A node and what is placed on it.
#[derive(Debug, Clone)]
pub struct NodeState {
    /// Its properties.
    pub info: NodeInfo,
    /// The room that its VMs take together.
    pub used: Size,
    /// Devices that its VMs take, by kind.
    pub used_accelerators: BTreeMap<String, u32>,
    /// Its VMs.
    pub vms: BTreeMap<VmId, Arc<Placed>>,
    /// Number and total size of its VMs that can be preempted, by priority.
    pub by_priority: BTreeMap<u16, (u32, Size)>,
    /// Its failure domains, one per scope.
    pub domains: [u32; 4],
    /// See `NodeState::class()`.
    pub(super) class: u32,
}

impl NodeState {
    /// How full it is, 0 to [`FULL`], by processors or memory, whichever is scarcer. A node that has not
    /// reported its capacity counts as empty here, but gets no VMs.
    pub fn fullness(&self) -> u16 {
        let Some(room) = self.info.room else { return 0 };
        let share = |used: u64, all: u64| {
            let full = u64::from(FULL);
            u16::try_from(used.saturating_mul(full).checked_div(all).unwrap_or(full).min(full))
                .unwrap_or(FULL)
        };
        share(self.used.memory_mib, room.memory_mib).max(share(self.used.cpu_milli, room.cpu_milli))
    }

    /// The first resource that has too little room for `size` after `freed` has been released.
    pub fn short_of(&self, size: Size, freed: Size) -> Option<Resource> {
        let room = self.info.room?;
        let after = self.used.minus(freed).plus(size);
        if size.cpu_milli > 0 && after.cpu_milli > room.cpu_milli {
            Some(Resource::Cpu)
        } else if (size.memory_mib > 0 || size.pinned_mib > 0) && !has_memory(room, after) {
            Some(Resource::Memory)
        } else if size.disk_mib > 0 && after.disk_mib > room.disk_mib {
            Some(Resource::Disk)
        } else {
            None
        }
    }

    /// Whether enough devices are free.
    pub fn has_accelerators(&self, wanted: &BTreeMap<String, u32>) -> bool {
        wanted.iter().all(|(kind, count)| {
            let used = self.used_accelerators.get(kind).copied().unwrap_or(0);
            let there = self.info.accelerators.get(kind).copied().unwrap_or(0);
            used.saturating_add(*count) <= there
        })
    }

    /// Number of its class: all nodes of a class have the same labels, taints, architecture and cost.
    pub fn class(&self) -> u32 {
        self.class
    }

    pub(super) fn add(&mut self, vm: &Arc<Placed>) {
        self.used = self.used.plus(vm.size);
        if !vm.stays {
            let of_priority = self.by_priority.entry(vm.priority).or_default();
            *of_priority = (of_priority.0.saturating_add(1), of_priority.1.plus(vm.size));
        }
        for (kind, count) in &vm.accelerators {
            let used = self.used_accelerators.entry(kind.clone()).or_default();
            *used = used.saturating_add(*count);
        }
        self.vms.insert(vm.id, Arc::clone(vm));
    }

    pub(super) fn take(&mut self, id: VmId) -> Option<Arc<Placed>> {
        let vm = self.vms.remove(&id)?;
        self.used = self.used.minus(vm.size);
        if let Some((count, size)) = self.by_priority.get_mut(&vm.priority).filter(|_| !vm.stays) {
            *count = count.saturating_sub(1);
            *size = size.minus(vm.size);
            if *count == 0 {
                self.by_priority.remove(&vm.priority);
            }
        }
        for (kind, count) in &vm.accelerators {
            if let Some(used) = self.used_accelerators.get_mut(kind) {
                *used = used.saturating_sub(*count);
                if *used == 0 {
                    self.used_accelerators.remove(kind);
                }
            }
        }
        Some(vm)
    }
}

/// Whether a node has memory for what its VMs use. Pinned memory is not overcommitted: it takes its share of
/// the node's real memory, and the other VMs overcommit the rest.
fn has_memory(room: Size, used: Size) -> bool {
    let pinned = u128::from(used.pinned_mib) * u128::from(room.memory_mib);
    let others = used.memory_mib.saturating_sub(used.pinned_mib);
    let all = u128::from(others) + pinned.div_ceil(room.pinned_mib.max(1).into());
    used.memory_mib <= room.memory_mib && all <= room.memory_mib.into()
}
