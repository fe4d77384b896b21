//! What a node does instead of its start when its stored state is damaged, or its keys are missing.

use std::path::Path;
use std::time::Duration;

use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

use super::config::Config;
use super::{NodeError, RestartReason, locked};
use crate::auth::identity::Identity;
use crate::auth::tls::Tls;
use crate::errors::chain;
use crate::http::{self, serve};
use crate::operations::Failure;
use crate::raft::ConsensusError;
use crate::raft::rebuild::{self, MemberAddresses};
use crate::raft::storage::Folder;

/// Pause before this node asks the other members again for their state.
const FORGET_PAUSE: Duration = Duration::from_secs(1);

/// Returns the last known addresses of the other members of this node's cluster.
pub(super) fn member_addresses(config: &Config, tls: Option<&Tls>) -> Option<MemberAddresses> {
    let Identity { cluster, others, .. } = tls?.identity();
    let known = MemberAddresses::load(&config.state).unwrap_or_else(|error| {
        tracing::error!("cannot read the addresses of the other members: {}", chain(&error));
        None
    });
    known
        .filter(|known| known.cluster == cluster)
        .or_else(|| others.map(|others| MemberAddresses { cluster, others }))
}

/// Replaces the damaged state of this node: asks the other members to remove this node and to send their
/// state, and moves the damaged files away (`raft/rebuild.rs`). Meanwhile, users get the reason as an error.
/// If only keys are missing, the state is replaced only when no member has one of them.
pub(super) async fn rebuild_state(
    config: &Config,
    damage: ConsensusError,
    tls: Option<Tls>,
    unix: UnixListener,
    stop: &CancellationToken,
) -> Result<Option<RestartReason>, NodeError> {
    let known = member_addresses(config, tls.as_ref()).filter(|known| !known.others.is_empty());
    let Some((tls, members)) = tls.zip(known) else {
        return Err(if damage.is_damage() { NodeError::Lost(damage) } else { damage.into() });
    };
    let incarnation = if let ConsensusError::Outdated { incarnation } = damage { incarnation } else { 0 };
    let reason = chain(&damage);
    let missing = damage.missing_keys().unwrap_or_default();
    let has_key = || locked::find_key(missing, &config.state, &tls, &members);
    if has_key().await {
        return Ok(Some(RestartReason::Replaced));
    }
    let message = if damage.is_damage() {
        tracing::error!(
            "what this node has stored is damaged: {reason}; asking the other members for their state"
        );
        format!("what this node has stored is damaged ({reason}); it is fetching a copy from the other nodes")
    } else {
        tracing::error!("{reason}");
        reason
    };
    let refuse = move || {
        let refusal = Failure::unavailable(message.clone()).retryable();
        async { http::refused(refusal.suggest("use another node, or try again later")) }
    };
    let serving = stop.child_token();
    let refusing = tokio::spawn(serve::serve(unix, http::probes::live().fallback(refuse), serving.clone()));
    let (raft, next) = (config.state.join("raft"), config.state.join("raft.new"));
    remove_folder(&next).map_err(NodeError::Aside)?;
    let fetched = stop.run_until_cancelled(async {
        let mut known = String::new();
        let new = Folder::of_node(&next)?;
        loop {
            match rebuild::fetch(tls.identity().node, &members.others, incarnation, &tls, &next).await {
                Ok(fetched) => return rebuild::install(&new, fetched).await.map(|()| true),
                Err(reason) => {
                    if reason != known {
                        tracing::warn!("cannot get the state from the other members yet: {reason}");
                    }
                    known = reason;
                    tokio::time::sleep(FORGET_PAUSE).await;
                    if has_key().await {
                        return Ok(false);
                    }
                }
            }
        }
    });
    let fetched = fetched.await;
    serving.cancel();
    refusing.await.ok();
    std::fs::remove_file(&config.socket).ok();
    let is_rebuilt = fetched.transpose()?;
    if is_rebuilt != Some(true) {
        remove_folder(&next).map_err(NodeError::Aside)?;
        return Ok(is_rebuilt.map(|_| RestartReason::Replaced));
    }
    let aside = config.state.join("raft.damaged");
    let set_aside = || {
        remove_folder(&aside)?;
        if raft.exists() {
            std::fs::rename(&raft, &aside)?;
        }
        std::fs::rename(&next, &raft)?;
        std::fs::File::open(&config.state)?.sync_all()
    };
    set_aside().map_err(NodeError::Aside)?;
    tracing::warn!(damaged = %aside.display(), "this node restarts with the state of the other members");
    Ok(Some(RestartReason::Replaced))
}

pub(super) fn remove_folder(path: &Path) -> std::io::Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
