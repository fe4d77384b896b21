//! The secrets with which the gateway calls this node for VMs that have Docker's socket. They are only in the
//! memory of these two processes, so neither a guest nor a copy of it has one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use blixard_api::VmId;
use blixard_util::locks::ignore_poison;

use crate::auth::{AuthError, access, random_hex, sha256_hex};
use crate::state::{ApiTokenRecord, State};

/// The VM and its start, by the digest of a secret.
#[derive(Default)]
pub(crate) struct VmTokens(Mutex<BTreeMap<String, (VmId, u64)>>);

/// A secret that is valid until this is dropped.
pub(crate) struct Issued<'a> {
    pub secret: String,
    of: &'a VmTokens,
}

impl Drop for Issued<'_> {
    fn drop(&mut self) {
        ignore_poison(self.of.0.lock()).remove(&sha256_hex(self.secret.as_bytes()));
    }
}

impl VmTokens {
    /// A new secret for a start of a VM.
    pub fn issue(&self, vm: VmId, start: u64) -> Result<Issued<'_>, AuthError> {
        let secret = random_hex()?;
        ignore_poison(self.0.lock()).insert(sha256_hex(secret.as_bytes()), (vm, start));
        Ok(Issued { secret, of: self })
    }

    /// The token with this secret, while its start is the newest one.
    pub fn find(&self, state: &State, secret: &str) -> Option<Arc<ApiTokenRecord>> {
        let (id, start) = *ignore_poison(self.0.lock()).get(&sha256_hex(secret.as_bytes()))?;
        access::token_of_vm(state.vm(id).filter(|vm| vm.start == start)?).map(Arc::new)
    }
}
