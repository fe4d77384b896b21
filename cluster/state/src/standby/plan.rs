//! What plans say about standby copies.

use std::sync::Arc;

use blixard_agent_api::HostPlan;
use blixard_agent_api::standby::{CopyPlan, GroupPlan, VmStandby};

use super::{CopiedDisk, StandbyState};
use crate::{NodeId, State, VmRecord};

/// The standby of a VM. One that a move brings gets its own with the handover.
pub(crate) fn of_vm(state: &State, vm: &VmRecord) -> Option<VmStandby> {
    let record = state.standby_of(vm.id).filter(|record| record.source == vm.node)?;
    let is_current = record.state == StandbyState::Current;
    Some(VmStandby { claim: record.claim, bound_ms: record.bound_ms, is_current })
}

/// Adds the copies, promotions and diverged disks of a node with these VMs to its plan.
pub(crate) fn add(state: &State, node: NodeId, vms: &[&Arc<VmRecord>], plan: &mut HostPlan) {
    let copy = |disk: &CopiedDisk| CopyPlan {
        id: disk.copy,
        of: disk.disk,
        size_bytes: disk.size_mib.saturating_mul(1 << 20),
        reuses_disk: disk.reuses_disk,
    };
    for record in state.standbys_on(node).filter(|record| record.node == Some(node)) {
        let copies = record.disks.iter().map(copy).collect();
        plan.standby
            .groups
            .insert(record.id.untyped(), GroupPlan { project: record.project.clone(), copies });
        // The lost host may have the only other copy of an image, and a failover must not wait for one.
        for blob in &record.content {
            if !plan.blobs.contains(blob) {
                plan.blobs.push(*blob);
            }
        }
    }
    // A promoted volume has the id of its copy.
    plan.standby.promoted = vms.iter().filter_map(|vm| Some((vm.id, vm.failover()?.copy?))).collect();
    let diverged = state.kept_disks_on(node).filter(|kept| kept.awaits_divergence());
    plan.standby.diverged = diverged.map(|kept| kept.of).collect();
}
