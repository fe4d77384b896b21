//! Keeps a member from electing itself while it receives the log of a time when it was the only voter. It
//! lacks that part after its folder was restored from a backup. openraft lets an only voter lead at once, so
//! the member would replace entries that the later voters have committed.

use std::sync::{Arc, Mutex};

use blixard_vmm_api::locks::ignore_poison;
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::async_runtime::watch::WatchReceiver;
use openraft::{EntryPayload, Raft};

use super::Consensus;
use super::heartbeat::{electorate, entry_id};
use super::state_store::StateStore;
use super::types::{LogId, SnapshotMeta, Types, Vote};
use crate::liveness::EntryId;
use crate::state::NodeId;

/// A membership with this member as the only voter, which may have been replaced since.
#[derive(Debug, Clone, Copy)]
struct Past {
    /// A log that reaches this far has everything that the sender had at its election, or has committed.
    until: EntryId,
    membership: EntryId,
}

/// What suspends the elections of this member, if anything. Clones are the same.
#[derive(Debug, Clone, Default)]
pub(super) struct CatchingUp(Arc<Mutex<Option<Past>>>);

impl Consensus {
    /// Call this before openraft gets the request.
    pub(super) fn before_append(&self, request: &AppendEntriesRequest<Types>) {
        let last = request.entries.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(members) => Some((entry.log_id, members)),
            _ => None,
        });
        if let Some((id, members)) = last {
            self.before_membership(&request.vote, request.leader_commit, id, members.voter_ids());
        }
    }

    /// Call this before openraft gets the snapshot.
    pub(super) fn before_snapshot(&self, vote: &Vote, meta: &SnapshotMeta) {
        if let Some(id) = meta.last_membership.log_id() {
            self.before_membership(vote, meta.last_log_id, *id, meta.last_membership.voter_ids());
        }
    }

    fn before_membership(
        &self,
        vote: &Vote,
        committed: Option<LogId>,
        id: LogId,
        voters: impl Iterator<Item = NodeId>,
    ) {
        let until = entry_id(committed).max((vote.leader_id.term, 0));
        let past = Past { until, membership: entry_id(Some(id)) };
        // A leader that makes this member the only voter right now sends an uncommitted entry of its term.
        if past.membership > until || !voters.eq([self.node]) {
            return;
        }
        let mut held = ignore_poison(self.catching_up.0.lock());
        self.raft.runtime_config().elect(false);
        if held.is_none() {
            tracing::info!("this node was the only voter earlier, and will not lead until it has caught up");
            tokio::spawn(resume(self.raft.clone(), self.node, self.catching_up.clone()));
        }
        let before = held.unwrap_or(past);
        *held =
            Some(Past { until: until.max(before.until), membership: past.membership.max(before.membership) });
    }
}

/// Allows elections again when the log has a later membership with other voters, or has caught up.
async fn resume(raft: Raft<Types, StateStore>, node: NodeId, catching_up: CatchingUp) {
    // openraft updates its other metrics before these.
    let mut changes = raft.metrics();
    loop {
        {
            let mut held = ignore_poison(catching_up.0.lock());
            let last = entry_id(raft.data_metrics().borrow_watched().last_log);
            let now = electorate(&raft);
            let has_others = now.sets.iter().flatten().any(|voter| *voter != node);
            if held.is_none_or(|past| last >= past.until || (has_others && now.since > past.membership)) {
                *held = None;
                raft.runtime_config().elect(true);
                return;
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
#[path = "catching_up_test.rs"]
mod tests;
