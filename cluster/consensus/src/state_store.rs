//! Stores the replicated state on disk: one redb record per state record, and how far the log was applied.
//!
//! An entry is applied to the state in memory, and its result is returned. The changed records are noted, and
//! written in one flushed transaction a second later, or before a snapshot is announced (which lets the log
//! be cut). So a record that changed ten times is written once. Until then the entries are durable in the log
//! and are applied again after a start. So a restart costs at most the repetition of some commands, and
//! applying them is deterministic.
//!
//! A snapshot is not a copy but a read transaction: a view of the records at one instant.

pub(crate) mod machine;
mod tables;
mod upgrade;

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use openraft::storage::EntryResponder;
use openraft::{BasicNode, EntryPayload, Membership};
use redb::{Durability, ReadableDatabase};

use self::tables::{
    APPLIED, MEMBERSHIP, META, SCHEMA_VERSION, SNAPSHOT, json, meta, prepare, record_error, state_of, view,
};
pub(super) use self::upgrade::WeakStore;
use super::db::{self, Closed, Db, io_error};
use super::file_names;
use super::log_store::missing_after;
use super::replica::Replica;
use super::snapshot_data::{RECORDS, SnapshotData};
use super::storage::{Storage, blocking};
use super::types::{Applied, Entry, LogId, SnapshotMeta, StoredMembership, Types};
use super::upgrade::levels::{self, UnknownLevel};
use super::vault::Vault;
use super::writes::Writes;
use crate::clock::Clock;
use crate::state::{NodeId, RecordKey, State};

/// Page cache of the state file in bytes. All records are in memory anyway, so it needs room only for the
/// branches and for the pages of one write.
const CACHE_BYTES: usize = 4 << 20;
/// Time from a change until it is written, together with those after it.
const WRITE_AFTER: Duration = Duration::from_secs(1);

/// Why the state cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// redb cannot open the file.
    #[error("cannot open the state's database")]
    Open(#[source] Box<redb::Error>),
    /// The content of the file cannot be read.
    #[error("cannot read the state")]
    Read(#[source] io::Error),
    /// The files of the audit log cannot be read.
    #[error("cannot open the audit log")]
    Audit(#[source] io::Error),
    /// A newer version wrote the file.
    #[error(
        "the state has schema version {found}, this program knows up to {SCHEMA_VERSION}: install a newer one"
    )]
    Newer {
        /// Version in the file.
        found: u32,
    },
    /// This program does not open a state of its feature level.
    #[error(transparent)]
    Level(#[from] UnknownLevel),
}

impl StateError {
    /// Whether a file does not hold what was written to it.
    pub(super) fn is_damage(&self) -> bool {
        match self {
            Self::Open(error) => db::is_damage(error),
            Self::Read(error) => db::is_caused_by_damage(error),
            Self::Audit(_) | Self::Newer { .. } | Self::Level(_) => false,
        }
    }
}

/// The state machine that openraft drives.
pub struct StateStore {
    shared: Arc<Shared>,
}

/// What applying entries and making snapshots share. Locks are taken in this order: `writing`, `pending`, the
/// replica's state.
struct Shared {
    db: Arc<Db>,
    vault: Arc<Vault>,
    replica: Arc<Replica>,
    pending: Mutex<Pending>,
    /// Held from taking the pending changes until they are in the database, so that they get there in order.
    writing: Mutex<()>,
    writes: Arc<Writes>,
}

/// Changes that are in the replica and not yet in the database.
struct Pending {
    applied: Option<LogId>,
    membership: StoredMembership,
    records: BTreeSet<RecordKey>,
    /// Whether a write is scheduled.
    scheduled: bool,
    /// Why the last scheduled write failed.
    failed: Option<io::Error>,
}

impl Pending {
    fn nothing(applied: Option<LogId>, membership: StoredMembership) -> Self {
        Self { applied, membership, records: BTreeSet::new(), scheduled: false, failed: None }
    }
}

impl StateStore {
    /// Opens the state. Creates it when there is none.
    ///
    /// # Errors
    /// See [`StateError`].
    pub fn open(storage: &dyn Storage, clock: Clock) -> Result<(Self, Closed), StateError> {
        let opened = |error: redb::Error| StateError::Open(Box::new(error));
        let db = storage.open(file_names::STATE, CACHE_BYTES).map_err(|e| opened(e.into()))?;
        let found = prepare(&db).map_err(opened)?;
        if found > SCHEMA_VERSION {
            return Err(StateError::Newer { found });
        }
        let vault = storage.vault();
        let read = || -> io::Result<(State, Option<LogId>, StoredMembership)> {
            let transaction = db.begin_read().map_err(io_error)?;
            let applied: Option<LogId> = meta(&transaction, APPLIED)?.flatten();
            let revision = applied.map_or(0, |id| id.index);
            let membership = meta(&transaction, MEMBERSHIP)?.unwrap_or_default();
            let state = state_of(revision, &SnapshotData::View(Box::new(transaction), Arc::clone(&vault)))?;
            Ok((state, applied, membership))
        };
        let (state, applied, membership) = read().map_err(StateError::Read)?;
        levels::check(&state)?;
        let broken = crate::state::invariants::broken(&state);
        if !broken.is_empty() {
            let text = format!("these invariants do not hold for the stored state: {}", broken.join("; "));
            return Err(StateError::Read(io::Error::new(io::ErrorKind::InvalidData, text)));
        }
        vault.start_at(state.feature_level()).map_err(StateError::Read)?;
        let replica =
            Replica::new(state, clock).with_changes(storage.history(), &vault).with_events(storage.history());
        let replica = Arc::new(replica.with_audit(storage.audit()).map_err(StateError::Audit)?);
        let (db, closed) = Db::new(db);
        let pending = Mutex::new(Pending::nothing(applied, membership));
        let shared = Shared { db, vault, replica, pending, writing: Mutex::new(()), writes: Arc::default() };
        Ok((Self { shared: Arc::new(shared) }, closed))
    }

    /// Outside of Raft: applies entries of the log that count as agreed.
    ///
    /// # Errors
    /// One of them has a command that this program does not know.
    pub(super) fn catch_up(&self, entries: Vec<Entry>) -> io::Result<()> {
        self.shared.apply(entries.into_iter().map(|entry| (entry, None)).collect())
    }

    /// Outside of Raft: changes the state with `change`, and sets the membership to `members`, as of the
    /// entry `at`. Durable when this returns.
    pub(super) fn recreate(
        &self,
        at: LogId,
        members: Membership<NodeId, BasicNode>,
        change: impl FnOnce(&mut State),
    ) -> io::Result<()> {
        let writing = self.shared.writing();
        {
            let mut pending = self.shared.pending();
            let mut state = self.shared.replica.state_mut();
            change(&mut state);
            pending.records.extend(state.take_changed());
            if self.shared.vault.discards() {
                pending.records.extend(state.keys());
            }
            pending.applied = Some(at);
            pending.membership = StoredMembership::new(Some(at), members);
        }
        self.shared.write(&writing, true)
    }

    /// The counter of this state's writes.
    pub(super) fn writes(&self) -> Arc<Writes> {
        Arc::clone(&self.shared.writes)
    }

    /// The state as the rest of the process sees it.
    pub fn replica(&self) -> Arc<Replica> {
        Arc::clone(&self.shared.replica)
    }
}

impl Shared {
    fn pending(&self) -> MutexGuard<'_, Pending> {
        ignore_poison(self.pending.lock())
    }

    /// Applies a batch to the state in memory and sends the results.
    fn apply(&self, batch: Vec<EntryResponder<Types>>) -> io::Result<()> {
        let mut answers = Vec::with_capacity(batch.len());
        let mut changes = Vec::with_capacity(batch.len());
        let mut pending = self.pending();
        if let Some(error) = pending.failed.take() {
            return Err(error);
        }
        {
            let mut state = self.replica.state_mut();
            pending.records.extend(state.take_changed());
            for (entry, responder) in batch {
                let (log_id, index) = (entry.log_id, entry.log_id.index);
                if let Some(last) = pending.applied.filter(|last| last.index.saturating_add(1) != index) {
                    return Err(missing_after(last.index));
                }
                let outcome = match entry.payload {
                    EntryPayload::Blank => {
                        state.advance(index);
                        None
                    }
                    EntryPayload::Membership(members) => {
                        pending.membership = StoredMembership::new(Some(entry.log_id), members);
                        state.advance(index);
                        None
                    }
                    EntryPayload::Normal(command) => {
                        // Stop here: skipping an entry we cannot read would make this replica diverge.
                        let proposal = command.take_proposal().map_err(io::Error::from)?;
                        let outcome = state.apply(index, &proposal);
                        let changed = state.take_changed();
                        self.replica.events().note(&state, &proposal, &changed);
                        self.replica.audit().add(state.take_audit_lines());
                        let removed = state.take_removed();
                        changes.extend(self.replica.tracker().note(&state, &changed, removed));
                        self.replica.readers().note(Some(&changed));
                        pending.records.extend(changed);
                        Some(outcome)
                    }
                };
                // Only after the entry was applied: if that fails, a later write still stores this value, and
                // an entry that counts as applied is never applied again.
                pending.applied = Some(log_id);
                levels::check(&state).map_err(io::Error::other)?;
                self.vault.note_level(state.feature_level());
                if let Some(responder) = responder {
                    answers.push((
                        responder,
                        outcome.map_or(Applied::Nothing, |one| Applied::Command(one.into())),
                    ));
                }
            }
            self.replica.note_starts(&changes);
        }
        let revision = pending.applied.map_or(0, |id| id.index);
        // Before a write can take this revision: it stores the published changes with the state.
        self.replica.publish(revision, changes);
        drop(pending);
        for (responder, applied) in answers {
            responder.send(applied);
        }
        Ok(())
    }

    /// Schedules a write of what is pending, unless one is scheduled.
    fn schedule(self: &Arc<Self>) {
        if std::mem::replace(&mut self.pending().scheduled, true) {
            return;
        }
        // Weak, so that this task does not delay the end of the database.
        let shared = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(WRITE_AFTER).await;
            let Some(shared) = shared.upgrade() else { return };
            let writer = Arc::clone(&shared);
            let written = blocking(move || writer.write(&writer.writing(), false)).await;
            let more = {
                let mut pending = shared.pending();
                // Not earlier: a slow disk then blocks one thread, not one more each second.
                pending.scheduled = false;
                let more = pending.applied.is_some_and(|id| id.index > shared.replica.stored())
                    || shared.replica.has_failed_to_store_events();
                let written = written.inspect_err(|error| tracing::error!(%error, "cannot write the state"));
                pending.failed = written.err().or(pending.failed.take());
                more && pending.failed.is_none()
            };
            if more {
                shared.schedule();
            }
        });
    }

    fn writing(&self) -> MutexGuard<'_, ()> {
        ignore_poison(self.writing.lock())
    }

    /// Writes and flushes what is pending. `mark` also records that a snapshot exists.
    fn write(&self, _writing: &MutexGuard<'_, ()>, mark: bool) -> io::Result<()> {
        let mut pending = self.pending();
        let keys = std::mem::take(&mut pending.records);
        let mut records = Vec::with_capacity(keys.len());
        {
            let state = self.replica.state();
            for key in keys {
                let value = state.record(&key).map_err(record_error)?;
                records.push((key.to_string(), value));
            }
        }
        let revision = pending.applied.map_or(0, |id| id.index);
        let (applied, membership) = (json(&pending.applied)?, json(&pending.membership)?);
        drop(pending);
        let commit = || -> Result<(), redb::Error> {
            // First, because these entries are not applied again once the state is written.
            self.replica.audit().flush();
            self.replica.store_changes();
            self.replica.store_events();
            let mut transaction = self.db.begin_write()?;
            transaction.set_durability(Durability::Immediate)?;
            // As for each commit of the log: otherwise redb would hide damage to this one.
            transaction.set_two_phase_commit(true);
            {
                let mut table = transaction.open_table(RECORDS)?;
                for (key, value) in &records {
                    match value {
                        Some(value) => table.insert(key.as_str(), &*self.vault.seal(value)?)?,
                        None => table.remove(key.as_str())?,
                    };
                }
                let mut meta = transaction.open_table(META)?;
                meta.insert(APPLIED, applied.as_slice())?;
                meta.insert(MEMBERSHIP, membership.as_slice())?;
                if mark {
                    meta.insert(SNAPSHOT, b"true".as_slice())?;
                }
            }
            transaction.commit()?;
            Ok(())
        };
        self.writes.flush("state", commit).map_err(io_error)?;
        self.replica.set_stored(revision);
        Ok(())
    }

    /// Replaces the whole state with a snapshot of another node.
    fn replace(&self, snapshot: &SnapshotMeta, data: &SnapshotData) -> io::Result<()> {
        // First read all of it, so that damaged data replaces nothing.
        let state = state_of(snapshot.last_log_id.map_or(0, |id| id.index), data)?;
        levels::check(&state).map_err(io::Error::other)?;
        let (applied, membership) = (json(&snapshot.last_log_id)?, json(&snapshot.last_membership)?);
        let _writing = self.writing();
        self.vault.note_level(state.feature_level());
        self.replica.audit().flush();
        // A large snapshot takes long even if the disk works, so each record counts as a write of its own.
        let writes = &self.writes;
        let mut transaction = self.db.begin_write()?;
        transaction.set_durability(Durability::Immediate).map_err(io_error)?;
        transaction.set_two_phase_commit(true);
        transaction.delete_table(RECORDS).map_err(io_error)?;
        {
            let mut table = transaction.open_table(RECORDS).map_err(io_error)?;
            data.for_each(|key, value| {
                let value = self.vault.seal(value)?;
                writes.count(|| table.insert(key, &*value).map(drop)).map_err(io_error)
            })?;
            let mut meta = transaction.open_table(META).map_err(io_error)?;
            meta.insert(APPLIED, applied.as_slice()).map_err(io_error)?;
            meta.insert(MEMBERSHIP, membership.as_slice()).map_err(io_error)?;
            meta.insert(SNAPSHOT, b"true".as_slice()).map_err(io_error)?;
        }
        writes.count(|| self.replica.store_gap_before(&state));
        writes.count(|| transaction.commit()).map_err(io_error)?;
        let mut pending = self.pending();
        self.replica.replace(state);
        self.replica.set_stored(snapshot.last_log_id.map_or(0, |id| id.index));
        let scheduled = pending.scheduled;
        let (applied, membership) = (snapshot.last_log_id, snapshot.last_membership.clone());
        *pending = Pending { scheduled, ..Pending::nothing(applied, membership) };
        Ok(())
    }
}

impl WeakStore {
    /// A view of the records in the database, and the newest entry that they contain.
    pub fn stored_records(&self) -> io::Result<(LogId, SnapshotData)> {
        let shared = self.0.upgrade().ok_or_else(|| io::Error::other("the state is closed"))?;
        let view = shared.db.with(|db| view(db, &shared.vault))?;
        let last = view.meta.last_log_id.ok_or_else(|| io::Error::other("the state is empty"))?;
        Ok((last, view.snapshot))
    }
}
