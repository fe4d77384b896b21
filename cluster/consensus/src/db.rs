//! An open database whose closing can be awaited, and a check for damaged database files. Awaiting matters
//! because redb locks its file.

use std::io;
use std::sync::{Arc, RwLock};

use blixard_util::locks::ignore_poison;
use redb::{Database, DatabaseError, ReadTransaction, ReadableDatabase, StorageBackend, WriteTransaction};
use tokio::sync::oneshot;

/// An open database. It is closed when its last owner drops it.
pub(super) struct Db {
    // Dropped before `_open`, so that the file is free when waiting tasks are notified.
    database: RwLock<Option<Database>>,
    _open: oneshot::Sender<!>,
}

/// Waits for the database to be closed.
pub struct Closed(oneshot::Receiver<!>);

impl Db {
    pub(super) fn new(database: Database) -> (Arc<Self>, Closed) {
        let (open, closed) = oneshot::channel();
        (Arc::new(Self { database: RwLock::new(Some(database)), _open: open }), Closed(closed))
    }

    /// Uses the database. It is not replaced meanwhile.
    pub(super) fn with<T>(&self, work: impl FnOnce(&Database) -> io::Result<T>) -> io::Result<T> {
        work(ignore_poison(self.database.read()).as_ref().ok_or_else(unusable)?)
    }

    /// The caller must keep [`Self::replace`] from running before the commit.
    pub(super) fn begin_write(&self) -> io::Result<WriteTransaction> {
        self.with(|db| db.begin_write().map_err(io_error))
    }

    /// Continues with the database that `copy` returns. Older read transactions fail from then on. If `flush`
    /// fails, a restart may find either file, so neither is used any more.
    pub(super) fn replace(
        &self,
        copy: impl FnOnce(ReadTransaction) -> io::Result<Database>,
        flush: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut database = ignore_poison(self.database.write());
        let new = copy(database.as_ref().ok_or_else(unusable)?.begin_read().map_err(io_error)?)?;
        let flushed = flush();
        *database = flushed.is_ok().then_some(new);
        flushed
    }
}

fn unusable() -> io::Error {
    io::Error::other("the database was replaced, and its folder could not be flushed")
}

impl Closed {
    /// Waits until the database is closed.
    pub async fn wait(self) {
        // Nothing is ever sent: the error means that the sender was dropped.
        self.0.await.ok();
    }
}

/// Opens a database, or creates it in an empty file. All pages are verified first, because redb may panic
/// when it meets a damaged one later.
///
/// # Errors
/// A page is damaged, or the file cannot be used.
pub fn open(file: impl StorageBackend, cache_bytes: usize) -> Result<Database, DatabaseError> {
    Database::builder()
        .set_cache_size(cache_bytes)
        .set_check_integrity_on_open(true)
        .create_with_backend(file)
}

/// Whether redb reports a damaged file. A disk that fails or is full gives other errors.
pub(super) fn is_damage(error: &redb::Error) -> bool {
    match error {
        redb::Error::Corrupted(_) => true,
        // redb reports these kinds for a file that is not a redb database.
        redb::Error::Io(error) => {
            matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData)
        }
        _ => false,
    }
}

/// Like [`is_damage`], for an error that was caused by one of redb.
pub(super) fn is_caused_by_damage(error: &io::Error) -> bool {
    error.get_ref().and_then(|cause| cause.downcast_ref::<redb::Error>()).is_some_and(is_damage)
}

pub(super) fn io_error(error: impl Into<redb::Error>) -> io::Error {
    io::Error::other(error.into())
}
