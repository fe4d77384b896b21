//! Tells the agent which kept volumes may expire. The agent only sees that a VM has left its plan. The state
//! shows whether the VM has moved, or whether the cluster has forgotten it.

use blixard_agent_api::{Epoch, HostReport, KeptVolume};
use blixard_api::VmId;

use super::Agent;
use crate::errors::chain;
use crate::state::State;

/// Most requests for one report. Each leads to a new report, so the other volumes follow.
const REQUESTS_MAX: usize = 16;

/// Some of the kept volumes that do not expire yet, although their VMs have had a later placement. Pure.
pub(super) fn find(state: &State, report: &HostReport) -> Vec<VmId> {
    // Named volumes have epoch 0. A VM with the id of one, or of another project, is not the disk's owner.
    let is_replaced = |kept: &&KeptVolume| {
        let owner = state.vm(kept.vm).filter(|vm| kept.epoch != Epoch(0) && vm.project == kept.project);
        owner.is_some_and(|vm| vm.epoch > kept.epoch.0)
    };
    let staying = report.kept.iter().filter(|kept| kept.stays);
    staying.filter(is_replaced).take(REQUESTS_MAX).map(|kept| kept.id).collect()
}

/// Lets these kept volumes expire. Returns false if that must be tried again.
pub(super) async fn expire(agent: &dyn Agent, ids: Vec<VmId>) -> bool {
    for id in ids {
        if let Err(error) = agent.expire_volume(id).await {
            tracing::warn!(%id, "cannot let a kept disk expire: {}", chain(&error));
            return false;
        }
    }
    true
}
