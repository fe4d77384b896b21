//! Chooses `on_node_loss` where a request does not. Records store `restart` by leaving the field out, so a
//! parsed request cannot tell.

use blixard_api::ProjectStr;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::CreateVm;
use serde_json::Value;

use crate::state::{State, VmRecord};

const FIELD: &str = "/spec/placement/on_node_loss";

/// For a new VM, whose request has this `body`.
pub(super) fn of_new(state: &State, project: &ProjectStr, body: &[u8], vm: &mut CreateVm) {
    let body = serde_json::from_slice::<Value>(body).unwrap_or_default();
    if body.pointer(FIELD).is_none_or(Value::is_null) {
        vm.spec.placement.on_node_loss = match state.vm(vm.id) {
            // The image may have changed before a request is repeated.
            Some(known) => known.spec.placement.on_node_loss,
            None => state.default_node_loss(project, &vm.spec.image, &vm.spec, &vm.attachments),
        };
    }
    if vm.spec.placement.on_node_loss == OnNodeLoss::Wait {
        crate::operations::standbys::fill_vm(state, project, vm);
    }
}

/// For a VM that a merge patch turns into `wanted`. One that had nothing to lose may get something.
pub(super) fn of_patched(state: &State, vm: &VmRecord, patch: &Value, wanted: &mut CreateVm) {
    let is_chosen = match patch.pointer(FIELD) {
        Some(value) => !value.is_null(),
        None if patch.pointer("/spec/placement").is_some_and(Value::is_null) => false,
        None => vm.spec.placement.on_node_loss == OnNodeLoss::Wait || state.is_disposable(vm),
    };
    if !is_chosen {
        let present = vm.pins.image.digest.to_string();
        let image = if patch.pointer("/spec/image").is_some() { &wanted.spec.image } else { &present };
        wanted.spec.placement.on_node_loss =
            state.default_node_loss(&vm.project, image, &wanted.spec, &wanted.attachments);
    }
}
