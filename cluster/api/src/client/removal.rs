//! Calls that remove VMs without losing data.

use std::time::Duration;

use super::{Client, ClientError, WAIT_SLACK};
use crate::removal::KeepDisk;
use crate::vm::VmView;
use crate::{ProjectStr, WAIT_MS_MAX, endpoint};

impl Client {
    /// Removes a VM, also a running one, and leaves a kept disk. Returns before the VM is gone.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_vm_keeping_disk(
        &self,
        project: &ProjectStr,
        name: &str,
        keep: KeepDisk,
    ) -> Result<VmView, ClientError> {
        let request = endpoint::DeleteVm.at((project, name)).flag("force", true);
        self.call(request.query("keep_disk", [keep.word()])).await
    }

    /// Delays the automatic removal of a VM until this call is dropped, for at most [`WAIT_MS_MAX`].
    ///
    /// # Errors
    /// See [`ClientError`]; 404 when the VM is gone, 408 after that time.
    pub async fn hold_vm(&self, project: &ProjectStr, name: &str) -> Result<(), ClientError> {
        let request = endpoint::GetVm.at((project, name)).query("wait", ["gone"]).flag("hold", true);
        let time = Duration::from_millis(WAIT_MS_MAX) + WAIT_SLACK;
        self.call(request.query("timeout_ms", [WAIT_MS_MAX]).within(time).unread()).await
    }
}
