//! Tells the agent which kept volumes may expire. The agent only sees that a VM has left its plan. The state
//! shows whether the VM has moved, or whether the cluster has forgotten it.

use blixard_agent_api::{Epoch, HostReport, KeptVolume};
use blixard_api::VmId;

use super::Agent;
use crate::errors::chain;
use crate::state::{NodeId, State, VmRecord};

/// Most requests for one report. Each leads to a new report, so the other volumes follow.
const REQUESTS_MAX: usize = 16;

/// Some of the kept volumes that do not expire yet, although their VMs have had a later placement. Pure.
pub(super) fn find(state: &State, here: NodeId, report: &HostReport) -> Vec<VmId> {
    let is_replaced = |kept: &&KeptVolume| state.vm(kept.vm).is_some_and(|vm| has_moved(vm, here, kept));
    let staying = report.kept.iter().filter(|kept| !state.awaits_operator() && kept.stays);
    staying.filter(is_replaced).take(REQUESTS_MAX).map(|kept| kept.id).collect()
}

/// Whether the VM has left this disk behind. For a VM that is on this node, the agent decides: if its ledger
/// is from a backup, it knows the VM's present disk under an earlier placement.
fn has_moved(vm: &VmRecord, here: NodeId, kept: &KeptVolume) -> bool {
    // Named volumes have epoch 0. A VM with the id of one, or of another project, is not the disk's owner.
    let is_owner = kept.epoch != Epoch(0) && vm.project == kept.project;
    // A move takes the VM's own disk along, so it replaces none. Its source may even have the only copy.
    is_owner && vm.moved().is_none() && vm.epoch > kept.epoch.0 && vm.node != here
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::moves::{Arrival, Moved, Passage};
    use crate::state::testing::{Cluster, create, id};

    #[test]
    fn a_later_placement_lets_a_disk_expire_only_if_it_is_on_another_node() {
        let mut cluster = Cluster::new(16);
        cluster.run(create(1, "web")).unwrap();
        let vm = VmRecord { epoch: 2, ..VmRecord::clone(cluster.state.vm(id(1)).unwrap()) };
        let kept = KeptVolume {
            id: id(2),
            vm: vm.id,
            name: vm.name.clone(),
            project: vm.project.clone(),
            epoch: Epoch(1),
            size_bytes: 1,
            since_ms: 1,
            went_back: false,
            image: None,
            vm_removed: false,
            stays: true,
            shared: false,
        };
        assert!(has_moved(&vm, vm.node + 1, &kept));
        assert!(!has_moved(&vm, vm.node, &kept));
        for arrival in [Arrival::Confirmed, Arrival::Unknown] {
            let mut vm = vm.clone();
            vm.upkeep.moved = Some(Moved { epoch: 2, start: 1, passage: Passage::Live, arrival });
            assert!(!has_moved(&vm, vm.node + 1, &kept));
        }
    }
}
