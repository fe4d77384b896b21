//! The call that renews the time to live of a VM.

use super::request::to;
use super::{Client, ClientError};
use crate::endpoint;
use crate::expiry::RenewVm;
use crate::vm::VmView;

impl Client {
    /// Begins the time to live of a VM again. A suspended VM stays so, and gets that time when it is resumed.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM is being removed, 422.
    pub async fn renew_vm(&self, project: &str, name: &str, renewal: RenewVm) -> Result<VmView, ClientError> {
        self.mutate(to(endpoint::RenewVm, [project, name]).json(&renewal)?).await
    }
}
