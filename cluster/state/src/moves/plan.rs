//! What plans say about moves.

use std::collections::BTreeSet;

use blixard_agent_api::storage::Claim;
use blixard_agent_api::{HostPlan, MovePlan};
use blixard_api::attachments::Mount;
use blixard_api::{VmId, VolumeId};

use super::{MovePhase, MoveRecord};
use crate::plan::vm::{plan_with_volumes, volume_plan};
use crate::{NodeId, State, storage};

/// Adds the moves of a node to its plan.
pub(crate) fn add(state: &State, node: NodeId, plan: &mut HostPlan) {
    plan.moves.outgoing = state.held_in(node, plan);
    for record in state.moves_on(node) {
        if record.to == node {
            if record.is_before_handover() {
                add_incoming(state, record, plan);
            }
        } else if record.phase == MovePhase::Copying {
            plan.moves.outgoing.push(move_plan(record));
        } else if record.phase == MovePhase::HandedOver {
            plan.moves.departed.push(move_plan(record));
        } else if record.phase == MovePhase::Cleaning {
            plan.removed.extend(record.left_behind());
            plan.removed_projects.extend(record.left_behind().map(|id| (id, record.project.clone())));
        }
    }
}

fn move_plan(record: &MoveRecord) -> MovePlan {
    let is_away = |id: &VmId| !record.returned.contains(id);
    let volumes = |ids: &[VolumeId]| ids.iter().copied().filter(|id| is_away(&id.untyped())).collect();
    MovePlan {
        id: record.id,
        project: record.project.clone(),
        vms: record.group.vms.iter().copied().filter(is_away).collect(),
        volumes: volumes(&record.group.volumes),
        stored: volumes(&record.group.stored),
        live: record.group.live.filter(is_away),
    }
}

fn add_incoming(state: &State, record: &MoveRecord, plan: &mut HostPlan) {
    plan.moves.incoming.push(move_plan(record));
    for vm in state.vms_on_target(record) {
        let comes = |mount: &Mount| {
            let volume = state.volume_named(&vm.project, &mount.volume);
            volume.is_some_and(|it| it.node == Some(record.to) || record.group.has(it.id.untyped()))
        };
        let mut planned = plan_with_volumes(state, &vm);
        if !vm.attachments.mounts.iter().all(comes) {
            storage::plan::without_volumes(&mut planned);
        }
        plan.vms.push(planned);
        plan.storage.diskless.extend(vm.has_own_volume.then_some(vm.id));
    }
    for volume in state.volumes_on_target(record) {
        let id = volume.id;
        plan.volumes.push(volume_plan(state, &volume));
        plan.disk_images.extend(volume.base_image().map(|image| (id.untyped(), image.blob)));
        plan.storage
            .volumes
            .extend(volume.storage.map(|storage| (id, Claim { storage, number: volume.claim })));
    }
}

/// Removes the moves from a plan, with the VMs and volumes that its host does not have yet.
pub(crate) fn withhold(plan: &mut HostPlan) {
    let moves = std::mem::take(&mut plan.moves);
    let incoming: BTreeSet<VmId> = moves.incoming.iter().flat_map(MovePlan::ids).collect();
    if incoming.is_empty() {
        return;
    }
    plan.vms.retain(|vm| !incoming.contains(&vm.vm));
    plan.volumes.retain(|volume| !incoming.contains(&volume.id.untyped()));
    plan.disk_images.retain(|id, _| !incoming.contains(id));
    plan.storage.volumes.retain(|id, _| !incoming.contains(&id.untyped()));
    plan.storage.diskless.retain(|id| !incoming.contains(id));
}
