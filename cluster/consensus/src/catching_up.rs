//! Keeps a member from electing itself while it receives the log of a time when it was the only voter. It
//! lacks that part after its folder was restored from a backup. openraft lets an only voter elect itself, so
//! the member would replace entries that the later voters have committed.
//!
//! The log's database stores how far the log must reach ([`Target`]). A member that starts as the only voter
//! with a shorter log does not run, and gets the state of the others ([`super::rebuild`]).

use std::io;
use std::sync::{Arc, Mutex, Weak};

use blixard_util::locks::ignore_poison;
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::async_runtime::watch::WatchReceiver;
use openraft::{EntryPayload, Raft};
use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};

use super::Consensus;
use super::db::{Db, io_error};
use super::heartbeat::{electorate, entry_id};
use super::log_store::{LogError, LogStore};
use super::state_store::StateStore;
use super::storage::blocking;
use super::types::{LogId, SnapshotMeta, Types, Vote};
use crate::liveness::EntryId;
use crate::state::NodeId;

/// Has one row with the [`Target`]. The table is created with that row.
const TARGET: TableDefinition<&str, (u64, u64)> = TableDefinition::new("catching_up");
const UNTIL: &str = "until";

/// The entry that the log must reach before this member may start as the only voter. It is never removed: the
/// log passes it when the member catches up, and when a new cluster is forced.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Target(EntryId);

impl Target {
    /// Reads the target of this log. Without one it is the default, which every log reaches.
    pub(super) fn read(log: &LogStore) -> Result<Self, LogError> {
        let read = |db: &Database| Self::stored(&db.begin_read()?);
        log.db().with(|db| read(db).map_err(io_error)).map_err(LogError::Read)
    }

    fn stored(transaction: &ReadTransaction) -> Result<Self, redb::Error> {
        let table = match transaction.open_table(TARGET) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(Self::default()),
            table => table?,
        };
        let until = table.get(UNTIL)?.map(|until| until.value());
        Ok(Self(until.unwrap_or_default()))
    }

    /// Copies the target to another database.
    pub(super) fn copy(from: &ReadTransaction, to: &WriteTransaction) -> Result<(), redb::Error> {
        to.open_table(TARGET)?.insert(UNTIL, Self::stored(from)?.0)?;
        Ok(())
    }

    /// Stores the target durably, unless a later one is stored.
    fn raise(self, db: &Database) -> Result<(), redb::Error> {
        let mut transaction = db.begin_write()?;
        // As for each commit of the log: otherwise redb would hide damage to this one.
        transaction.set_two_phase_commit(true);
        {
            let mut table = transaction.open_table(TARGET)?;
            let stored = table.get(UNTIL)?.map(|until| until.value());
            table.insert(UNTIL, self.0.max(stored.unwrap_or_default()))?;
        }
        transaction.commit()?;
        Ok(())
    }

    /// Whether the log of this member reaches the target.
    pub(super) fn is_reached(self, raft: &Raft<Types, StateStore>) -> bool {
        entry_id(raft.data_metrics().borrow_watched().last_log) >= self.0
    }
}

/// A membership with this member as the only voter, which may have been replaced since.
#[derive(Debug, Clone, Copy)]
struct Past {
    /// A log that reaches this far has everything that the sender had at its election, or has committed.
    until: EntryId,
    membership: EntryId,
}

/// What suspends the elections of this member, if anything. Clones are the same.
#[derive(Clone)]
pub(super) struct CatchingUp {
    past: Arc<Mutex<Option<Past>>>,
    /// The log's database. Weak, so that it is closed when openraft stops.
    db: Weak<Db>,
}

impl CatchingUp {
    /// Nothing suspends the elections of the member with this log yet.
    pub(super) fn new(log: &LogStore) -> Self {
        Self { past: Arc::default(), db: Arc::downgrade(log.db()) }
    }

    async fn store(&self, target: Target) -> io::Result<()> {
        // Without the database openraft has stopped, and stores no entries either.
        let Some(db) = self.db.upgrade() else { return Ok(()) };
        blocking(move || db.with(|db| target.raise(db).map_err(io_error))).await
    }
}

impl Consensus {
    /// Call this before openraft gets the request.
    pub(super) async fn before_append(&self, request: &AppendEntriesRequest<Types>) {
        let last = request.entries.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(members) => Some((entry.log_id, members)),
            _ => None,
        });
        if let Some((id, members)) = last {
            let is_alone = members.voter_ids().eq([self.node]);
            self.before_membership(&request.vote, request.leader_commit, id, is_alone).await;
        }
    }

    /// Call this before openraft gets the snapshot.
    pub(super) async fn before_snapshot(&self, vote: &Vote, meta: &SnapshotMeta) {
        if let Some(id) = *meta.last_membership.log_id() {
            let is_alone = meta.last_membership.voter_ids().eq([self.node]);
            self.before_membership(vote, meta.last_log_id, id, is_alone).await;
        }
    }

    async fn before_membership(&self, vote: &Vote, committed: Option<LogId>, id: LogId, is_alone: bool) {
        let until = entry_id(committed).max((vote.leader_id.term, 0));
        let past = Past { until, membership: entry_id(Some(id)) };
        // A leader that makes this member the only voter right now sends an uncommitted entry of its term.
        if past.membership > until || !is_alone {
            return;
        }
        self.suspend(past);
        if let Err(error) = self.catching_up.store(Target(until)).await {
            // redb refuses all later writes, and the entries must not be stored without the target.
            tracing::error!(%error, "cannot write the log's database, so consensus stops");
            self.raft.shutdown().await.ok();
        }
    }

    fn suspend(&self, past: Past) {
        let mut held = ignore_poison(self.catching_up.past.lock());
        self.raft.runtime_config().elect(false);
        if held.is_none() {
            tracing::info!("this node was the only voter earlier, and will not lead until it has caught up");
            tokio::spawn(resume(self.raft.clone(), self.node, self.catching_up.clone()));
        }
        let before = held.unwrap_or(past);
        *held = Some(Past {
            until: past.until.max(before.until),
            membership: past.membership.max(before.membership),
        });
    }
}

/// Allows elections again when the log has a later membership with other voters, or has caught up.
async fn resume(raft: Raft<Types, StateStore>, node: NodeId, catching_up: CatchingUp) {
    // openraft updates its other metrics before these.
    let mut changes = raft.metrics();
    loop {
        {
            let mut held = ignore_poison(catching_up.past.lock());
            let now = electorate(&raft);
            let has_others = now.sets.iter().flatten().any(|voter| *voter != node);
            if held.is_none_or(|past| {
                Target(past.until).is_reached(&raft) || (has_others && now.since > past.membership)
            }) {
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
