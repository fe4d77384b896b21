//! Marks the replicas whose starts and stops must not cost the clients of their name a request.

use blixard_api::ProjectStr;

use crate::operations::Api;
use crate::state::{Command, Proposal, VmChange};

impl Api {
    /// Marks a VM that is about to start or stop, if other replicas serve. The start or stop does not depend
    /// on it.
    pub(super) async fn share_name(&self, project: &ProjectStr, name: &str) {
        let Ok(vm) = self.find(project, name) else { return };
        if !self.consensus.replica().state().should_share_name(&vm) {
            return;
        }
        let command = Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::ShareName };
        // This is the cluster's own doing. The rights of the caller are confirmed with the caller's command.
        let proposal = Proposal { now_ms: self.consensus.clock().now_ms(), key: None, by: None, command };
        if let Err(error) = self.consensus.propose(proposal).await {
            tracing::debug!(vm = %vm.id, "cannot mark a replica: {error}");
        }
    }
}
