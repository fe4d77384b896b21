//! Masks the secrets of a VM in its output, before that enters the replicated state.
//!
//! The state has only the present value of a secret, but a guest can still print an earlier one. So the node
//! remembers the encrypted values that it has sent to its guests. It forgets them when it restarts.
//!
//! It remembers their keys too, because operators may delete a key that the state no longer uses.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::secret::SECRETS_MAX;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::mask::mask;
use futures::future::BoxFuture;

use super::keys::decrypt;
use crate::auth::secret_keys::SecretKey;
use crate::host::sync::HealthMask;
use crate::operations::Api;
use crate::state::secret::SecretRecord;
use crate::state::{NodeId, State, VmRecord};

/// Most values that are remembered for one VM.
const VALUES_MAX: usize = 4 * SECRETS_MAX;
/// Most bytes of them, as the state stores them. The present values of a project have at most 4 MiB.
const BYTES_MAX: usize = 5 << 20;
/// The clocks of nodes differ by less than this, in milliseconds.
const CLOCKS_DIFFER_MS: u64 = 60_000;
/// Longest time to get the keys of a VM's values. The node may have to ask others for them.
const OPEN_TIME_MAX: Duration = Duration::from_secs(5);

/// Values by the revision at which they were set, and the name of their secret. Those that were sent have
/// their key.
type Values = BTreeMap<(u64, String), (Arc<SecretRecord>, Option<SecretKey>)>;

fn add(values: &mut Values, secret: &Arc<SecretRecord>, key: Option<SecretKey>) {
    values.entry((secret.revision, secret.name.clone())).or_insert_with(|| (Arc::clone(secret), key));
}

/// What one guest was sent.
#[derive(Debug, Default, Clone)]
struct Sent {
    values: Values,
    /// Values were dropped because of [`VALUES_MAX`] or [`BYTES_MAX`].
    has_gaps: bool,
}

/// The values that this process has sent to the guests of its host.
#[derive(Debug, Default)]
pub struct SentValues {
    /// When it began to send values, in milliseconds of Unix time.
    since_ms: OnceLock<u64>,
    by_vm: Mutex<BTreeMap<VmId, Sent>>,
}

impl SentValues {
    /// Notes that all values are remembered from now on.
    pub(crate) fn begin(&self, now_ms: u64) {
        self.since_ms.get_or_init(|| now_ms);
    }

    /// Remembers a value that a guest is about to get.
    fn remember(&self, vm: VmId, secret: &Arc<SecretRecord>, key: SecretKey) {
        let mut by_vm = ignore_poison(self.by_vm.lock());
        let sent = by_vm.entry(vm).or_default();
        add(&mut sent.values, secret, Some(key));
        let bytes =
            |values: &Values| values.values().map(|(secret, _)| secret.sealed.data.len()).sum::<usize>();
        while sent.values.len() > VALUES_MAX || bytes(&sent.values) > BYTES_MAX {
            sent.values.pop_first();
            sent.has_gaps = true;
        }
    }

    /// Forgets the VMs that are no longer on this node.
    pub(crate) fn forget_others(&self, state: &State, node: NodeId) {
        ignore_poison(self.by_vm.lock()).retain(|id, _| state.vm(*id).is_some_and(|vm| vm.node == node));
    }

    /// The present and the remembered values of a VM, and whether it cannot have had others.
    fn of(&self, state: &State, vm: &VmRecord) -> (Values, bool) {
        let sent = ignore_poison(self.by_vm.lock()).get(&vm.id).cloned();
        let Sent { mut values, has_gaps } = sent.unwrap_or_default();
        let mut is_unchanged = true;
        for used in vm.secrets() {
            let present = state.secret(&vm.project, &used.name);
            is_unchanged &= present.is_some_and(|secret| {
                secret.generation == 1
                    || secret.updated_at_ms.saturating_add(CLOCKS_DIFFER_MS) < vm.created_at_ms
            });
            if let Some(secret) = present {
                add(&mut values, secret, None);
            }
        }
        // Another node has sent the earlier values of a VM that has moved here.
        let saw_all = self.since_ms.get().is_some_and(|since_ms| *since_ms <= vm.created_at_ms)
            && vm.moved_in_this_start().is_none();
        (values, !has_gaps && (saw_all || is_unchanged))
    }
}

/// The line that is stored instead of output that cannot be masked.
fn withheld(reason: &str) -> String {
    format!("blixard: the output is not kept, because its secrets cannot be masked: {reason}\n")
}

impl Api {
    /// Decrypts a value that a guest is about to get, and remembers it. The error is the reason, for users.
    pub(crate) async fn open_for_guest(
        &self,
        vm: VmId,
        secret: &Arc<SecretRecord>,
    ) -> Result<Vec<u8>, String> {
        let key = self.key_of_secret(secret).await?;
        let value = decrypt(&key, secret)?;
        self.secrets.sent.remember(vm, secret, key);
        Ok(value)
    }

    /// The output of a job's VM with its secrets masked, or a line that says why that is not possible.
    pub(crate) async fn mask_job_output(&self, vm: &VmRecord, output: Vec<u8>) -> Vec<u8> {
        let (values, is_complete) = self.secrets.sent.of(&self.consensus.replica().state(), vm);
        if !is_complete && !output.is_empty() {
            return withheld("a secret has changed, and the node has lost an earlier value").into_bytes();
        }
        self.mask_values(values, output).await.unwrap_or_else(|reason| withheld(&reason).into_bytes())
    }

    async fn mask_values(&self, secrets: Values, output: Vec<u8>) -> Result<Vec<u8>, String> {
        if secrets.is_empty() || output.is_empty() {
            return Ok(output);
        }
        // The newest come first, because only the first values are masked in Base64.
        let secrets: Vec<(Arc<SecretRecord>, Option<SecretKey>)> = secrets.into_values().rev().collect();
        let finding = async move {
            let mut found = Vec::new();
            for (secret, key) in secrets {
                let key = match key {
                    Some(key) => key,
                    None => self.key_of_secret(&secret).await?,
                };
                found.push((secret, key));
            }
            Ok::<Vec<(Arc<SecretRecord>, SecretKey)>, String>(found)
        };
        let found = tokio::time::timeout(OPEN_TIME_MAX, finding).await;
        let found = found.map_err(|_| "the node did not get their keys in time".to_owned())??;
        let masked = tokio::task::spawn_blocking(move || -> Result<Vec<u8>, String> {
            let values = found.iter().map(|(secret, key)| decrypt(key, secret));
            let values: Vec<Vec<u8>> = values.collect::<Result<_, String>>()?;
            Ok(mask(&output, values.iter().map(Vec::as_slice)))
        });
        masked.await.map_err(|error| error.to_string())?
    }
}

/// Init masks the output of checks with the values that it has received, so values that the node has lost do
/// not matter. The node masks it too, because a guest may run with an older init, which does not.
impl HealthMask for Api {
    fn mask_health(&self, vm: VmId, output: String) -> BoxFuture<'_, String> {
        let values = {
            let state = self.consensus.replica().state();
            state.vm(vm).map(|vm| self.secrets.sent.of(&state, vm).0)
        };
        Box::pin(async move {
            let Some(values) = values else { return String::new() };
            match self.mask_values(values, output.into_bytes()).await {
                Ok(masked) => String::from_utf8_lossy_owned(masked),
                Err(reason) => withheld(&reason).trim_end().to_owned(),
            }
        })
    }
}
