//! What plans say about storages.

use blixard_agent_api::storage::{Claim, StoragePlan};
use blixard_agent_api::{Run, VmPlan};
use blixard_api::vm::grace_default;

use crate::{NodeId, State};

/// The part of a node's plan about storages.
pub(crate) fn planned(state: &State, node: NodeId, vms: &[&std::sync::Arc<crate::VmRecord>]) -> StoragePlan {
    let claims = state.volumes_on(node).filter_map(|volume| {
        Some((volume.id, Claim { storage: volume.storage.clone()?, number: volume.claim }))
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
