//! The Raft log and the vote: a redb file, and a [`Journal`] with the changes that this file lacks.
//!
//! Entries are readable at once (from memory) and durable a little later. A [`Writer`] on its own thread
//! takes all jobs that have queued up since its last flush and puts them into the journal with one flush, so
//! that many proposals share it. It reports each batch only after the flush. Votes, truncations and purges go
//! through the same queue, in order. When the journal is full, its whole content goes into the database in
//! one flushed transaction. Until then the entries stay in memory. A clean end and each start do the same.
//! After a write that failed nothing more is written: entries that were queued behind it would be in the log
//! without those before them.

mod reader;
mod sealing;
mod upgrade;
mod writer;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;
use openraft::OptionalSend;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use tokio::sync::oneshot;

pub(super) use self::reader::WeakLog;
use self::sealing::decode;
pub use self::writer::Writer;
use super::codec::{self, Reader};
use super::db::{self, Closed, Db, io_error};
use super::file_names;
use super::journal::{Journal, Op};
use super::log_queue::{Queue, Then, gone};
use super::log_size::Sizes;
use super::storage::{Storage, blocking};
use super::types::{Entry, LogId, Types, Vote};
use super::vault::Vault;
use super::writes::Writes;

const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const VOTE: &str = "vote";
const PURGED: &str = "purged";
const SCHEMA: &str = "schema";
/// The journal's generation that the database contains.
const GENERATION: &str = "journal";
/// Size of the journal in bytes. Older programs did not store it: their journals have the size that
/// [`Storage::journal`] returns.
const JOURNAL_BYTES: &str = "journal_bytes";
/// Version of the tables and of the encoding of entries.
const SCHEMA_VERSION: u32 = 3;
/// Page cache of the log file in bytes: it is read at start and by slow followers only.
const CACHE_BYTES: usize = 2 << 20;
/// Most entries that stay in memory although the database has them, to be applied or replicated soon.
const RECENT_MAX: usize = 1024;
/// Most bytes of these entries.
const RECENT_BYTES_MAX: u64 = 16 << 20;
/// Most bytes of entries that are sent to another member at once, unless a single one is larger. A slow
/// network must carry them before the other node counts as cut off, and a frame has room for 64 MiB.
const SENT_BYTES_MAX: u64 = 4 << 20;

/// Why the log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// redb cannot open the file.
    #[error("cannot open the log's database")]
    Open(#[source] Box<redb::Error>),
    /// The content of the file cannot be read.
    #[error("cannot read the log")]
    Read(#[source] io::Error),
    /// A program from before the first release wrote the file.
    #[error(
        "the log has schema version {found}, this program needs {SCHEMA_VERSION}: install the version that wrote it"
    )]
    Older {
        /// Version in the file.
        found: u32,
    },
    /// A newer version wrote the file.
    #[error(
        "the log has schema version {found}, this program knows up to {SCHEMA_VERSION}: install a newer one"
    )]
    Newer {
        /// Version in the file.
        found: u32,
    },
    /// The journal cannot be opened.
    #[error("cannot open the log's journal")]
    Journal(#[source] io::Error),
    /// The content of the journal cannot be written to the database.
    #[error("cannot write the content of the journal to the log's database")]
    Replay(#[source] io::Error),
    /// The writer thread cannot be started.
    #[error("cannot start the log's writer thread")]
    Writer(#[source] io::Error),
}

impl LogError {
    /// Whether a file does not hold what was written to it.
    pub(super) fn is_damage(&self) -> bool {
        match self {
            Self::Open(error) => db::is_damage(error),
            Self::Journal(error) if error.kind() == io::ErrorKind::InvalidData => true,
            Self::Journal(error) | Self::Read(error) | Self::Replay(error) => db::is_caused_by_damage(error),
            Self::Older { .. } | Self::Newer { .. } | Self::Writer(_) => false,
        }
    }
}

/// What is available without reading the file.
#[derive(Debug, Default)]
struct Memory {
    /// The newest entries, without a gap up to the last.
    recent: BTreeMap<u64, Entry>,
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    /// Index up to which entries are in the database.
    stored: u64,
}

struct Shared {
    db: Arc<Db>,
    memory: Mutex<Memory>,
    sizes: Sizes,
    vault: Arc<Vault>,
    writes: Arc<Writes>,
}

impl Shared {
    fn memory(&self) -> MutexGuard<'_, Memory> {
        ignore_poison(self.memory.lock())
    }
}

/// The log. Clones read and write the same one.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
    jobs: Queue,
}

/// A log, and a handle that waits for its database to be closed.
pub type Opened = (LogStore, Closed);

fn json_error(error: serde_json::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

impl LogStore {
    /// Opens the log. Creates it when there is none.
    ///
    /// # Errors
    /// See [`LogError`].
    pub fn open(storage: &dyn Storage) -> Result<Opened, LogError> {
        let opened = |error: redb::Error| LogError::Open(Box::new(error));
        let db = storage.open(file_names::LOG, CACHE_BYTES).map_err(|e| opened(e.into()))?;
        let found = schema(&db).map_err(opened)?;
        match found {
            Some(found) if found < SCHEMA_VERSION => return Err(LogError::Older { found }),
            Some(found) if found > SCHEMA_VERSION => return Err(LogError::Newer { found }),
            _ => {}
        }
        // Open the journal first: a database with tables must have one.
        let new = found.is_none();
        let (file, capacity) = storage.journal().map_err(LogError::Journal)?;
        let known = |key| if new { Ok(None) } else { number(&db, key).map_err(LogError::Read) };
        let generation = known(GENERATION)?.unwrap_or(0);
        let capacity = known(JOURNAL_BYTES)?.and_then(|bytes| bytes.try_into().ok()).unwrap_or(capacity);
        let (mut journal, lacking) =
            Journal::open(file, capacity, generation, new).map_err(LogError::Journal)?;
        if new {
            prepare(&db, capacity).map_err(opened)?;
        }
        if !lacking.is_empty() {
            commit(&db, &lacking, &journal).map_err(io_error).map_err(LogError::Replay)?;
            journal.stored();
        }
        let vault = storage.vault();
        let (memory, sizes) = recall(&db, &vault).map_err(LogError::Read)?;
        let (db, closed) = Db::new(db);
        let last_written = memory.stored;
        let shared =
            Arc::new(Shared { db, memory: Mutex::new(memory), sizes, vault, writes: Arc::default() });
        let (jobs, queue) = Queue::open();
        let writer = Writer {
            shared: Arc::clone(&shared),
            queue,
            batch: Vec::new(),
            journal,
            lacking: Vec::new(),
            last_written,
            failed: false,
        };
        storage.run(writer).map_err(LogError::Writer)?;
        Ok((Self { shared, jobs }, closed))
    }

    /// The counter of this log's writes.
    pub(super) fn writes(&self) -> Arc<Writes> {
        Arc::clone(&self.shared.writes)
    }

    /// The database, for data that is stored with the log and is not part of it.
    pub(super) fn db(&self) -> &Arc<Db> {
        &self.shared.db
    }

    /// The sizes of this log's entries.
    pub(super) fn sizes(&self) -> Sizes {
        self.shared.sizes.clone()
    }

    /// The last missing entry that has later entries behind it, if there is one.
    pub(super) fn missing(&self) -> Option<u64> {
        let purged = self.shared.memory().purged;
        self.shared.sizes.missing(purged.map_or(0, |id| id.index.saturating_add(1)))
    }

    /// Does this operation after all earlier ones, and returns when it is durable.
    async fn run(&self, op: Op) -> io::Result<()> {
        let (done, answer) = oneshot::channel();
        self.jobs.send(vec![op], Then::Done(done)).await?;
        answer.await.map_err(|_| gone())?
    }
}

/// The error for an entry that is missing between others. To continue without it would make this
/// member diverge.
pub(super) fn missing_after(index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the entry after {index} is missing in the log"))
}

/// The schema version of the file, if it has tables.
fn schema(db: &Database) -> Result<Option<u32>, redb::Error> {
    let transaction = db.begin_read()?;
    let meta = match transaction.open_table(META) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
        meta => meta?,
    };
    Ok(meta.get(SCHEMA)?.and_then(|v| v.value().try_into().ok().map(u32::from_le_bytes)))
}

/// A number that the database stores under this key.
fn number(db: &Database, key: &str) -> io::Result<Option<u64>> {
    let transaction = db.begin_read().map_err(io_error)?;
    let meta = transaction.open_table(META).map_err(io_error)?;
    let found = meta.get(key).map_err(io_error)?;
    Ok(found.and_then(|v| v.value().try_into().ok().map(u64::from_le_bytes)))
}

/// Creates the tables.
fn prepare(db: &Database, journal_bytes: usize) -> Result<(), redb::Error> {
    let transaction = db.begin_write()?;
    transaction.open_table(LOG)?;
    {
        let mut meta = transaction.open_table(META)?;
        meta.insert(SCHEMA, SCHEMA_VERSION.to_le_bytes().as_slice())?;
        meta.insert(JOURNAL_BYTES, length(journal_bytes).as_slice())?;
    }
    transaction.commit()?;
    Ok(())
}

fn encode(entry: &Entry) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(codec::entry_bytes(entry));
    codec::put_entry(&mut bytes, entry)?;
    Ok(bytes)
}

fn recall(db: &Database, vault: &Vault) -> io::Result<(Memory, Sizes)> {
    let transaction = db.begin_read().map_err(io_error)?;
    let meta = transaction.open_table(META).map_err(io_error)?;
    let log = transaction.open_table(LOG).map_err(io_error)?;
    let vote = meta.get(VOTE).map_err(io_error)?;
    let purged = meta.get(PURGED).map_err(io_error)?;
    let last = log.last().map_err(io_error)?;
    let last = last.map(|(_, value)| Reader(value.value()).entry()).transpose()?;
    let purged: Option<LogId> =
        purged.map(|v| serde_json::from_slice(v.value())).transpose().map_err(json_error)?;
    let last = last.map(|entry| entry.log_id()).or(purged);
    let sizes = Sizes::default();
    for item in log.iter().map_err(io_error)? {
        let (index, value) = item.map_err(io_error)?;
        codec::command_of(value.value()).map_or(Ok(()), |command| vault.check(command))?;
        sizes.add(index.value(), value.value().len());
    }
    sizes.purge_before(purged.map_or(0, |id| id.index.saturating_add(1)));
    let memory = Memory {
        recent: BTreeMap::new(),
        stored: last.map_or(0, |id| id.index),
        last,
        purged,
        vote: vote.map(|v| serde_json::from_slice(v.value())).transpose().map_err(json_error)?,
    };
    Ok((memory, sizes))
}

fn length(bytes: usize) -> [u8; 8] {
    u64::try_from(bytes).unwrap_or(u64::MAX).to_le_bytes()
}

fn commit(db: &Database, ops: &[Op], journal: &Journal) -> Result<(), redb::Error> {
    // Under load most entries are in a snapshot, and purged, before they get here.
    let purged = |op: &Op| if let Op::Purge(upto, _) = op { Some(*upto) } else { None };
    let purged = ops.iter().filter_map(purged).max();
    let mut transaction = db.begin_write()?;
    // Without two-phase commit, redb silently falls back to the previous commit when a page of the
    // newest is damaged.
    transaction.set_two_phase_commit(true);
    {
        let mut log = transaction.open_table(LOG)?;
        let mut meta = transaction.open_table(META)?;
        for op in ops {
            match op {
                Op::Entry(index, _) if purged.is_some_and(|upto| *index <= upto) => {}
                Op::Entry(index, value) => {
                    log.insert(index, value.as_slice())?;
                }
                Op::Vote(value) => {
                    meta.insert(VOTE, value.as_slice())?;
                }
                Op::TruncateFrom(index) => log.retain_in(*index.., |_, _| false)?,
                Op::Purge(upto, value) => {
                    meta.insert(PURGED, value.as_slice())?;
                    log.retain_in(..=*upto, |_, _| false)?;
                }
            }
        }
        meta.insert(GENERATION, journal.generation().to_le_bytes().as_slice())?;
        meta.insert(JOURNAL_BYTES, length(journal.capacity()).as_slice())?;
    }
    transaction.commit()?;
    Ok(())
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let begin = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(i) => i.saturating_add(1),
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        let (recent, known_from, begin, end) = {
            let memory = self.shared.memory();
            // The database may still have entries that were purged or truncated.
            let begin = begin.max(memory.purged.map_or(0, |id| id.index.saturating_add(1)));
            let end = end.min(memory.last.map_or(0, |id| id.index.saturating_add(1)));
            if begin >= end {
                return Ok(Vec::new());
            }
            let recent: Vec<Entry> = memory.recent.range(begin..end).map(|(_, e)| e.clone()).collect();
            let known_from = memory.recent.first_key_value().map_or(u64::MAX, |(index, _)| *index);
            (recent, known_from, begin, end)
        };
        if known_from <= begin {
            return Ok(recent);
        }
        let shared = Arc::clone(&self.shared);
        let older = move || shared.db.with(|db| read(db, &shared.vault, begin, end.min(known_from)));
        let mut entries = blocking(older).await?;
        entries.extend(recent);
        let mut pairs = entries.iter().zip(entries.iter().skip(1));
        let hole = pairs.find(|(last, next)| last.log_id.index.saturating_add(1) != next.log_id.index);
        match hole.map(|(last, _)| last.log_id.index) {
            Some(last) => Err(missing_after(last)),
            None => Ok(entries),
        }
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let fits = self.shared.sizes.beginning(start..end, SENT_BYTES_MAX);
        self.try_get_log_entries(fits).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.memory().vote)
    }
}

fn read(db: &Database, vault: &Vault, begin: u64, end: u64) -> io::Result<Vec<Entry>> {
    let transaction = db.begin_read().map_err(io_error)?;
    let log = transaction.open_table(LOG).map_err(io_error)?;
    let mut entries = Vec::new();
    for item in log.range(begin..end).map_err(io_error)? {
        let (_, value) = item.map_err(io_error)?;
        entries.push(decode(vault, value.value())?);
    }
    Ok(entries)
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let memory = self.shared.memory();
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: memory.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let value = serde_json::to_vec(vote).map_err(json_error)?;
        self.run(Op::Vote(value)).await?;
        self.shared.memory().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut ops = Vec::new();
        {
            let mut memory = self.shared.memory();
            for entry in entries {
                let id = entry.log_id();
                let bytes = encode(&entry)?;
                self.shared.sizes.add(id.index, bytes.len());
                ops.push(Op::Entry(id.index, bytes));
                memory.last = Some(id);
                memory.recent.insert(id.index, entry);
            }
        }
        self.jobs.send(ops, Then::Flushed(callback)).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let first_gone = last.map_or(0, |id| id.index.saturating_add(1));
        {
            let mut memory = self.shared.memory();
            memory.recent.split_off(&first_gone);
            self.shared.sizes.truncate_from(first_gone);
            memory.last = memory.last.min(last).max(memory.purged);
        }
        self.run(Op::TruncateFrom(first_gone)).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        {
            let next = log_id.index.saturating_add(1);
            let mut memory = self.shared.memory();
            memory.purged = Some(log_id);
            memory.last = memory.last.max(Some(log_id));
            memory.recent = memory.recent.split_off(&next);
            self.shared.sizes.purge_before(next);
        }
        let value = serde_json::to_vec(&log_id).map_err(json_error)?;
        self.run(Op::Purge(log_id.index, value)).await
    }
}

#[cfg(test)]
#[path = "log_store_test.rs"]
mod tests;
