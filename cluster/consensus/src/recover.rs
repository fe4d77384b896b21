//! Creates a new cluster from what one member has, when a majority of the voters is lost forever.
//!
//! This happens offline, by an explicit command. Everything in the member's log counts as agreed from then
//! on, and what only the lost members had is lost. The member becomes the only voter. The other nodes are
//! removed, except for those with VMs. The hosts may be ahead of this state ([`crate::state::recovery`]).
//!
//! Other members may still be alive and have other entries, with the same indexes as the next ones of the new
//! cluster. So the cluster gets a new incarnation. Members compare it in each handshake to find out whether
//! they belong together ([`State::incarnation`]). A member of an earlier incarnation treats its data
//! as damaged and is rebuilt ([`super::rebuild`]). The indexes, terms and plan generations of the new cluster
//! begin far beyond all that any member can have, and so does its log. Therefore each follower gets a
//! snapshot first, even if its program does not know incarnations. Removed members that come back with their
//! old state still form a majority among themselves, but no other node accepts them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};
use openraft::vote::{RaftLeaderId, RaftVote};
use openraft::{BasicNode, LogId as RaftLogId, Membership};

use super::archive::Replayed;
use super::log_store::LogStore;
use super::snapshot_data::{SnapshotData, Spool, put_record};
use super::state_store::StateStore;
use super::storage::{Folder, Storage};
use super::types::{LeaderId, LogId, SnapshotMeta, Vote};
use super::vault::Vault;
use super::{AHEAD_MAX, ConsensusError};
use crate::clock::{self, Clock};
use crate::state::upgrade::{handover, is_old};
use crate::state::{Command, MemberCommand, NodeId, Proposal, State};

/// Records of a backup that are encoded at a time.
const RECORDS_AT_ONCE: usize = 256;

/// What the recovery did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// Newest entry that this member had.
    pub last_log: u64,
    /// Names of the removed nodes. Nodes with VMs are not removed.
    pub removed: Vec<String>,
}

/// Makes the member in this folder the only voter of its cluster. The member must not be running.
/// With `discards`, values that cannot be decrypted become lost.
/// The tokens are suspended, and those that the state `newest` no longer has are removed.
///
/// # Errors
/// See [`ConsensusError`].
pub async fn force_new_cluster(
    folder: &Path,
    node: NodeId,
    discards: bool,
    newest: Option<&State>,
) -> Result<Recovered, ConsensusError> {
    super::upgrade::copy::keep(folder)?;
    let vault = if discards { Vault::discarding(folder) } else { Vault::open(folder) };
    let storage = Folder::new(folder).with_vault(vault?);
    let (mut log, log_closed) = LogStore::open(&storage)?;
    let (mut state, state_closed) = StateStore::open(&storage, Clock::default())?;
    let end_tokens = |state: &mut State| {
        if let Some(newest) = newest {
            state.take_revocations_from(newest);
        }
        state.suspend_tokens();
    };
    let result = rewrite(&mut log, &mut state, node, end_tokens).await;
    drop((log, state));
    log_closed.wait().await;
    state_closed.wait().await;
    let result = result.and_then(|done| storage.vault().end_discarding(folder).map(|()| done));
    result.map_err(|error| ConsensusError::Raft { what: "rewrite the log", reason: error.to_string() })
}

/// The state at the end of the log in this folder, and its voters. This may write to the folder.
///
/// # Errors
/// See [`ConsensusError`].
pub async fn last_state(folder: &Path) -> Result<(State, BTreeSet<NodeId>), ConsensusError> {
    let storage = Folder::new(folder).with_vault(Vault::open(folder)?);
    let (mut log, log_closed) = LogStore::open(&storage)?;
    let (mut state, state_closed) = StateStore::open(&storage, Clock::default())?;
    let read = async {
        apply_log(&mut log, &mut state).await?;
        let voters = state.applied_state().await?.1.membership().voter_ids().collect();
        io::Result::Ok((state.replica().state().clone(), voters))
    };
    let result = read.await;
    drop((log, state));
    log_closed.wait().await;
    state_closed.wait().await;
    result.map_err(|error| ConsensusError::Raft { what: "read the log", reason: error.to_string() })
}

/// Applies the entries that the stored state lacks, and returns the last one.
async fn apply_log(log: &mut LogStore, state: &mut StateStore) -> io::Result<LogId> {
    let (applied, _) = state.applied_state().await?;
    let Some(last) = log.get_log_state().await?.last_log_id.max(applied) else {
        return Err(io::Error::new(io::ErrorKind::NotFound, "this node has never been a member"));
    };
    let behind = applied.map_or(0, |id| id.index.saturating_add(1));
    state.catch_up(log.try_get_log_entries(behind..=last.index).await?)?;
    Ok(last)
}

/// Stores a state from a backup in an empty folder, as [`force_new_cluster`] would leave it.
///
/// # Errors
/// See [`ConsensusError`].
pub async fn create_from(folder: &Path, node: NodeId, backup: Replayed) -> Result<Recovered, ConsensusError> {
    let storage = Folder::of_node(folder)?;
    let (mut log, log_closed) = LogStore::open(&storage)?;
    let (mut state, state_closed) = StateStore::open(&storage, Clock::default())?;
    let create = async {
        let meta = SnapshotMeta { last_log_id: Some(backup.last), last_membership: Default::default() };
        let records = spool(&backup, folder)?;
        drop(backup);
        state.install_snapshot(&meta, records).await?;
        rewrite(&mut log, &mut state, node, |_| ()).await
    };
    let result = create.await;
    drop((log, state));
    log_closed.wait().await;
    state_closed.wait().await;
    result.map_err(|error| ConsensusError::Raft { what: "store the backup", reason: error.to_string() })
}

fn spool(backup: &Replayed, folder: &Path) -> io::Result<SnapshotData> {
    let mut spool = Spool::new(folder)?;
    for keys in backup.state.keys().chunks(RECORDS_AT_ONCE) {
        let mut part = Vec::new();
        for key in keys {
            let value = backup.state.record(key).map_err(io::Error::other)?;
            put_record(&mut part, &key.to_string(), &value.unwrap_or_default())?;
        }
        spool.add(part)?;
    }
    Ok(SnapshotData::Spool(spool))
}

async fn rewrite(
    log: &mut LogStore,
    state: &mut StateStore,
    node: NodeId,
    prepare: impl FnOnce(&mut State),
) -> io::Result<Recovered> {
    let known = log.get_log_state().await?;
    let vote = log.read_vote().await?;
    // The stored state may be older than the log, and nodes that joined since must be removed, too.
    let last = apply_log(log, state).await?;
    // An older program has moved the plan generations beyond the hosts', so no host would count as newer.
    let own_vote = Vote::from_leader_id(LeaderId { term: last.leader_id.term, node_id: node }, false);
    let is_repeated = known.last_purged_log_id == Some(last) && vote == Some(own_vote);
    if is_repeated && is_old(&state.replica().state()) {
        return Err(io::Error::other(
            "after --force-new-cluster of an older version, this state cannot adopt what the hosts run: put \
             back the folder raft from the backup, and repeat this command",
        ));
    }
    let term = vote.map_or(0, |vote| vote.leader_id.term).max(last.leader_id.term).saturating_add(AHEAD_MAX);
    let leader = LeaderId { term, node_id: node };
    let at = RaftLogId::new(leader.to_committed(), last.index.saturating_add(AHEAD_MAX));
    let members = Membership::new(vec![[node].into()], BTreeMap::from([(node, BasicNode::default())]));
    // If the process crashes after this step, only the vote is new, and the next attempt begins where this
    // one did.
    log.save_vote(&Vote::from_leader_id(leader, false)).await?;
    let mut removed = Vec::new();
    state.recreate(at, members.map_err(io::Error::other)?, |state| {
        prepare(state);
        let now_ms = clock::now_ms();
        handover::convert_alone(state);
        state.begin_recovery(at.index, now_ms);
        let others: Vec<_> = state.nodes().filter(|other| other.id != node).cloned().collect();
        for other in others {
            let command = Command::Member(Box::new(MemberCommand::Remove { node: other.id }));
            if apply(state, command, now_ms) {
                removed.push(other.name.clone());
            }
        }
    })?;
    log.purge(at).await?;
    Ok(Recovered { last_log: last.index, removed })
}

/// Applies a command outside the log. Returns false if it is refused.
fn apply(state: &mut State, command: Command, now_ms: u64) -> bool {
    state.apply(state.revision(), &Proposal { now_ms, key: None, by: None, command }).is_ok()
}
