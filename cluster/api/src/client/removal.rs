//! Calls that remove VMs without losing data.

use super::request::to;
use super::{Client, ClientError};
use crate::endpoint;
use crate::removal::{CheckSteps, KeepDisk};
use crate::vm::VmView;

impl Client {
    /// Removes a VM, also a running one, and leaves a kept disk. Returns before the VM is gone.
    ///
    /// # Errors
    /// See [`ClientError`]; 404. An older node or cluster refuses and removes nothing.
    pub async fn delete_vm_keeping_disk(
        &self,
        project: &str,
        name: &str,
        keep: KeepDisk,
    ) -> Result<VmView, ClientError> {
        let request = to(endpoint::DeleteVm, [project, name]).flag("force", true);
        self.mutate(request.query("keep_disk", [keep.word()])).await
    }

    /// Asks whether the cluster would accept a sequence of changes.
    ///
    /// # Errors
    /// See [`ClientError`]; the refusal of the first step that is not possible.
    pub async fn check_steps(&self, project: &str, steps: &CheckSteps) -> Result<(), ClientError> {
        self.mutate(to(endpoint::CheckVmSteps, [project]).json(steps)?).await.map(drop)
    }
}
