//! Calls that remove VMs without losing data.

use std::time::Duration;

use super::request::to;
use super::{Client, ClientError, WAIT_SLACK};
use crate::removal::{CheckSteps, KeepDisk};
use crate::vm::VmView;
use crate::{WAIT_MS_MAX, endpoint};

impl Client {
    /// Like [`Self::delete_vm`], and also deletes a disk with anonymous volumes.
    ///
    /// # Errors
    /// See [`Self::delete_vm`].
    pub async fn delete_vm_and_disk(
        &self,
        project: &str,
        name: &str,
        force: bool,
    ) -> Result<VmView, ClientError> {
        let request = to(endpoint::DeleteVm, [project, name]).flag("force", force);
        match self.mutate(request.flag("volumes", true)).await {
            // Older nodes refuse the parameter, and delete the disk without it.
            Err(error)
                if error
                    .refusal()
                    .is_some_and(|why| why.error.details.iter().any(|it| it.field == "volumes")) =>
            {
                self.delete_vm(project, name, force).await
            }
            other => other,
        }
    }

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

    /// Delays the automatic removal of a VM until this call is dropped, for at most [`WAIT_MS_MAX`].
    ///
    /// # Errors
    /// See [`ClientError`]; 404 when the VM is gone, 408 after that time.
    pub async fn hold_vm(&self, project: &str, name: &str) -> Result<(), ClientError> {
        let request = to(endpoint::GetVm, [project, name]).query("wait", ["gone"]).flag("hold", true);
        let time = Duration::from_millis(WAIT_MS_MAX) + WAIT_SLACK;
        self.ask(request.query("timeout_ms", [WAIT_MS_MAX]).within(time)).await.map(drop)
    }

    /// Asks whether the cluster would accept a sequence of changes.
    ///
    /// # Errors
    /// See [`ClientError`]; the refusal of the first step that is not possible.
    pub async fn check_steps(&self, project: &str, steps: &CheckSteps) -> Result<(), ClientError> {
        self.mutate(to(endpoint::CheckVmSteps, [project]).json(steps)?).await.map(drop)
    }
}
