//! What plans say about storages.

use blixard_agent_api::storage::{Claim, StoragePlan};
use blixard_agent_api::{HostPlan, Run, VmPlan};
use blixard_api::vm::grace_default;

use crate::{NodeId, State};

/// The part of a node's plan about storages.
pub(crate) fn planned(state: &State, node: NodeId, vms: &[&std::sync::Arc<crate::VmRecord>]) -> StoragePlan {
    let claims = state.volumes_on(node).filter_map(|volume| {
        Some((volume.id.untyped(), Claim { storage: volume.storage.clone()?, number: volume.claim }))
    });
    StoragePlan {
        pools: state.storages().map(|storage| (storage.name.clone(), storage.pool.clone())).collect(),
        volumes: claims.collect(),
        diskless: vms.iter().filter(|vm| vm.has_own_volume).map(|vm| vm.id).collect(),
    }
}

/// Keeps a VM stopped whose host does not have all its volumes. An agent refuses a plan with a mount of a
/// volume that it does not list, and without the mount the VM would write its data elsewhere.
pub(crate) fn without_volumes(vm: &mut VmPlan) {
    // The agent would miss a disk that was a volume.
    vm.has_volume &= !vm.mounts.iter().any(|mount| mount.path == "/");
    vm.mounts.clear();
    vm.stack.volumes.clear();
    vm.growing.clear();
    (vm.fork, vm.inactive) = (None, None);
    if vm.run == Run::Running {
        vm.run = Run::Stopped { grace_ms: grace_default() };
    }
}

/// Removes storages from the plan for an older agent, which would make local volumes of stored ones.
pub(crate) fn withhold(plan: &mut HostPlan) {
    let stored = std::mem::take(&mut plan.storage).volumes;
    plan.volumes.retain(|volume| !stored.contains_key(&volume.id));
    plan.removed.retain(|id| !stored.contains_key(id));
    plan.removed_projects.retain(|id, _| !stored.contains_key(id));
    for volume in &mut plan.volumes {
        volume.import |= volume.copy_of.take_if(|of| stored.contains_key(of)).is_some();
    }
    let has_stored = |vm: &&mut VmPlan| vm.mounts.iter().any(|mount| stored.contains_key(&mount.volume));
    plan.vms.iter_mut().filter(has_stored).for_each(without_volumes);
}
