//! Preemption: chooses VMs of lower priority that make room when no node has enough.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::placement::PreemptionPolicy;

use super::model::{NodeId, Placed, Request, Size, counted_for};
use super::node::NodeState;
use super::search::Search;
use super::view::View;

/// For how many nodes victims are worked out, beginning where the least important VMs are enough.
const CANDIDATES_MAX: usize = 64;

/// The cost of stopping a set of VMs; the lowest is best.
type Price = (u64, u64, usize);

/// The node, and the VMs to stop there. All of them have a lower priority than the request.
pub(super) fn place(view: &View, request: &Request<'_>, search: &Search<'_>) -> Option<(NodeId, Vec<VmId>)> {
    let policy = request.placement.preemption.policy;
    if policy == PreemptionPolicy::Never {
        return None;
    }
    let mut candidates: Vec<(u16, NodeId, &Arc<NodeState>)> = view
        .nodes()
        .filter_map(|node| Some((highest_needed(node, request)?, node.info.id, node)))
        .filter(|(_, _, node)| node.info.room.is_some() && search.refused_by_others(node))
        .collect();
    candidates.sort_by_key(|(priority, id, _)| (*priority, *id));
    candidates.truncate(CANDIDATES_MAX);
    let priced = candidates.into_iter().filter_map(|(_, id, node)| {
        let victims = victims(node, request, policy)?;
        Some((price(&victims, policy), id, victims))
    });
    let (_, node, victims) = priced.min_by_key(|(price, id, _)| (*price, *id))?;
    let mut victims: Vec<VmId> = victims.iter().map(|vm| vm.id).collect();
    victims.sort_unstable();
    Some((node, victims))
}

/// The lowest priority for which stopping all VMs up to it frees enough room; `None` if stopping all VMs of
/// lower priority than the request is not enough.
fn highest_needed(node: &NodeState, request: &Request<'_>) -> Option<u16> {
    if !request.placement.preemption.within_project {
        let sums = node.by_priority.range(..request.placement.priority);
        return first_enough(node, request, sums.map(|(priority, (_, size))| (*priority, *size)));
    }
    // The sums of the node include other projects.
    let mut sums: BTreeMap<u16, Size> = BTreeMap::new();
    for vm in node.vms.values().filter(|vm| may_stop(request, vm)) {
        let sum = sums.entry(vm.priority).or_default();
        *sum = sum.plus(vm.size);
    }
    first_enough(node, request, sums.into_iter())
}

/// Whether a VM may be stopped for this request.
fn may_stop(request: &Request<'_>, vm: &Placed) -> bool {
    let is_in_reach = !request.placement.preemption.within_project || vm.project == request.project;
    is_in_reach && !vm.stays && vm.priority < request.placement.priority
}

/// The first of these priorities up to which their sizes free enough room.
fn first_enough(
    node: &NodeState,
    request: &Request<'_>,
    sums: impl Iterator<Item = (u16, Size)>,
) -> Option<u16> {
    let mut freed = Size::default();
    let devices = !request.placement.accelerators.is_empty() || !request.placement.devices.is_empty();
    for (priority, size) in sums {
        freed = freed.plus(without_disk(size));
        if node.short_of(request.size, freed).is_none() && (!devices || fits(node, request, priority)) {
            return Some(priority);
        }
    }
    None
}

/// The room that a preempted VM frees. Its disk stays.
fn without_disk(size: Size) -> Size {
    Size { disk_mib: 0, ..size }
}

/// Whether stopping all VMs up to this priority frees enough devices.
fn fits(node: &NodeState, request: &Request<'_>, priority: u16) -> bool {
    let gone: Vec<&Arc<Placed>> =
        node.vms.values().filter(|vm| may_stop(request, vm) && vm.priority <= priority).collect();
    enough(node, request, &gone)
}

/// Whether the request fits once these VMs are gone.
fn enough(node: &NodeState, request: &Request<'_>, gone: &[&Arc<Placed>]) -> bool {
    let freed = gone.iter().fold(Size::default(), |sum, vm| sum.plus(without_disk(vm.size)));
    if node.short_of(request.size, freed).is_some() {
        return false;
    }
    let wanted = counted_for(request.placement);
    if wanted.is_empty() {
        return true;
    }
    let mut devices: BTreeMap<&str, u32> = BTreeMap::new();
    for (kind, count) in gone.iter().flat_map(|vm| &vm.accelerators) {
        let freed = devices.entry(kind).or_default();
        *freed = freed.saturating_add(*count);
    }
    wanted.iter().all(|(kind, count)| {
        let freed = devices.get(kind.as_str()).copied().unwrap_or(0);
        let used = node.used_accelerators.get(kind).copied().unwrap_or(0).saturating_sub(freed);
        used.saturating_add(*count) <= node.info.accelerators.get(kind).copied().unwrap_or(0)
    })
}

/// What stopping a VM costs: its size, weighted by its priority. 64 MiB count as an eighth of a processor.
fn disruption(vm: &Placed) -> u64 {
    let size = vm.size.memory_mib / 64 + vm.size.cpu_milli / 125;
    size.saturating_add(1).saturating_mul(u64::from(vm.priority).saturating_add(1))
}

/// A set of VMs of this node that frees enough room, and of which none can be left out.
fn victims<'a>(
    node: &'a NodeState,
    request: &Request<'_>,
    policy: PreemptionPolicy,
) -> Option<Vec<&'a Arc<Placed>>> {
    let mut lower: Vec<&Arc<Placed>> = node.vms.values().filter(|vm| may_stop(request, vm)).collect();
    match policy {
        // The least important first, and the largest among equals, so that few are enough.
        PreemptionPolicy::LowerPriority | PreemptionPolicy::Never | PreemptionPolicy::Unknown(_) => lower
            .sort_by_key(|vm| {
                (vm.priority, std::cmp::Reverse((vm.size.memory_mib, vm.size.cpu_milli)), vm.id)
            }),
        PreemptionPolicy::CostAware => lower.sort_by_key(|vm| (disruption(vm), vm.id)),
    }
    let mut chosen: Vec<&Arc<Placed>> = Vec::new();
    for vm in lower {
        chosen.push(vm);
        if !enough(node, request, &chosen) {
            continue;
        }
        // Leave out VMs that are no longer needed, beginning with the most important or expensive ones.
        let mut at = chosen.len();
        while at > 0 {
            at -= 1;
            let without: Vec<_> =
                chosen.iter().enumerate().filter(|(i, _)| *i != at).map(|(_, vm)| *vm).collect();
            if enough(node, request, &without) {
                chosen = without;
            }
        }
        return Some(chosen);
    }
    None
}

fn price(victims: &[&Arc<Placed>], policy: PreemptionPolicy) -> Price {
    let cost = victims.iter().map(|vm| disruption(vm)).fold(0, u64::saturating_add);
    let highest = victims.iter().map(|vm| u64::from(vm.priority)).max().unwrap_or(0);
    match policy {
        PreemptionPolicy::CostAware => (cost, highest, victims.len()),
        PreemptionPolicy::LowerPriority | PreemptionPolicy::Never | PreemptionPolicy::Unknown(_) => {
            (highest, cost, victims.len())
        }
    }
}
