//! Gives the agent the keys that it asks for, with which it encrypts the saved memory of VMs with secrets.
//!
//! They are derived from permanent keys in `secret-keys`. Operators delete old keys of secrets, and a VM may
//! stay suspended for longer than such a key is in use.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_agent_api::memory_key::CURRENT;
use tokio_util::sync::CancellationToken;

use crate::auth::secret_keys::SecretKey;
use crate::errors::chain;
use crate::operations::{Api, Shared};

/// Pause after a key was not found, or the agent did not take it.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Sends keys until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let mut reports = api.local.changes();
    let work = async {
        let mut failed = BTreeSet::new();
        loop {
            reports.mark_unchanged();
            let wanted =
                api.local.host().seen.map(|seen| seen.report.wanted_keys.clone()).unwrap_or_default();
            let failed_before = std::mem::take(&mut failed);
            for name in wanted {
                let Err(reason) = send(&api, &name).await else { continue };
                if !failed_before.contains(&name) {
                    tracing::warn!(key = name, reason, "cannot give the agent a key for saved memory");
                }
                failed.insert(name);
            }
            if !failed.is_empty() {
                tokio::time::sleep(RETRY_PAUSE).await;
            } else if reports.changed().await.is_err() {
                return;
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

async fn send(api: &Api, wanted: &str) -> Result<(), String> {
    let key = match wanted {
        CURRENT => current(api).await,
        name if SecretKey::is_name(name) => api.find_key(name).await,
        _ => None,
    };
    let key = key.as_ref().and_then(SecretKey::for_memory).ok_or("no node has it")?;
    api.agent.put_key(wanted.into(), key).await.map_err(|error| chain(&error))
}

/// The sealing key of the authority, which all nodes have. Without an authority, the node's own key.
async fn current(api: &Api) -> Option<SecretKey> {
    let sealing = |state: &crate::state::State| Some(state.trust()?.sealing_keys().last()?.to_owned());
    let sealing = sealing(&api.consensus.replica().state());
    for name in sealing.into_iter().chain(api.consensus.vault().wrapping_keys()) {
        if let Some(key) = api.stored_key(&name).await.filter(SecretKey::is_permanent) {
            return Some(key);
        }
    }
    None
}
