//! The invariants of storages. `crate::invariants` lists them.

use blixard_api::vm::Desired;

use crate::{State, VmRecord, VolumeRecord};

pub(crate) fn are_known(state: &State) -> bool {
    let is_known = |name: &String| state.storages.contains_key(name);
    state.nodes().all(|node| node.offer.storages.keys().all(is_known))
        && state.volumes.values().all(|volume| match &volume.storage {
            Some(name) => is_known(name) && volume.claim > 0 && !volume.shared,
            None => volume.claim == 0,
        })
}

pub(crate) fn are_noted_in_vms(state: &State) -> bool {
    state.storages.is_empty()
        || state.vms().filter(|vm| !may_lack_volumes(state, vm)).all(|vm| {
            let mut derived = VmRecord::clone(vm);
            state.note_storages(&mut derived);
            derived.stored == vm.stored
        })
}

/// Whether this volume of a VM may be on another node.
pub(crate) fn may_be_far(vm: &VmRecord, volume: &VolumeRecord) -> bool {
    let is_to_run = vm.desired == Desired::Running && vm.holds_volumes();
    volume.storage.is_some() && !(is_to_run && vm.unlisted_since == 0 && !vm.is_parked())
}

/// Whether the volumes of a VM may be anywhere, or unknown. After a restore, hosts report VMs and volumes one
/// after the other. A move does not wait for a VM that is being removed.
pub(crate) fn may_lack_volumes(state: &State, vm: &VmRecord) -> bool {
    state.recovery.one().is_some() || (!state.storages.is_empty() && vm.desired == Desired::Gone)
}
