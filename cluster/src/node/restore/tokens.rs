//! Finds out which tokens were revoked after the state that is restored.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::RestoreOptions;
use super::backups::Backups;
use crate::auth::identity::Keys;
use crate::raft::recover;
use crate::state::{NodeId, State};

/// The newest state in the backups of the node with this folder, if any can be read.
pub(in crate::node) async fn newest_local_backup(folder: &Path) -> Option<State> {
    let identity = Keys::load(folder).ok()?.map(|keys| keys.identity);
    let backups = Backups::list(folder, &RestoreOptions::default(), identity.as_ref()).await.ok()?;
    Some(backups.latest(folder).await?.0)
}

/// Ends the tokens that the log of this node has ended. Suspends the others, unless that log has all changes:
/// it is that of the only voter, and reaches `backed_up`, the position of the newest backup.
pub(super) async fn follow_log(folder: &Path, node: NodeId, backed_up: (u64, u64), state: &mut State) {
    if state.api_tokens().next().is_none() && state.join_tokens().next().is_none() {
        return;
    }
    let is_complete = match read_log(folder).await {
        Ok((last, voters)) => {
            last.position() >= backed_up && state.take_revocations_from(&last) && voters == [node].into()
        }
        Err(error) => {
            tracing::warn!("cannot read the newest revocations of tokens in the folder raft: {error:#}");
            false
        }
    };
    if !is_complete {
        state.suspend_tokens();
    }
}

/// Reads a copy, because the replaced state must stay as it is.
async fn read_log(folder: &Path) -> anyhow::Result<(State, BTreeSet<NodeId>)> {
    let copy = tempfile::Builder::new().prefix("raft.reading-").tempdir_in(folder)?;
    for entry in fs::read_dir(folder.join("raft"))? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::copy(entry.path(), copy.path().join(entry.file_name()))?;
        }
    }
    Ok(recover::last_state(copy.path()).await?)
}
