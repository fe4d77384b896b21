//! An open database whose closing can be awaited, and a check for damaged database files. Awaiting matters
//! because redb locks its file, and because a clean end saves the next start a repair.

use std::convert::Infallible;
use std::io;
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use blixard_util::locks::ignore_poison;
use redb::{
    BackendError, Database, DatabaseError, ReadTransaction, ReadableDatabase, StorageBackend,
    WriteTransaction,
};
use tokio::sync::oneshot;

use super::log_store::io_error;

/// Page cache in bytes for the check of all pages. Each page is read once.
const CHECK_CACHE_BYTES: usize = 1 << 20;

/// An open database. It is closed when its last owner drops it.
pub(super) struct Db {
    // Dropped before `_open`, so that the file is free when waiting tasks are notified.
    database: RwLock<Option<Database>>,
    _open: oneshot::Sender<Infallible>,
}

/// Waits for the database to be closed.
pub struct Closed(oneshot::Receiver<Infallible>);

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

/// Layout of redb's file header, as far as it is needed here (see "Super-header" in redb's `design.md`).
/// A magic number of 9 bytes is followed by a byte of flags. Its first bit says which commit slot is the
/// primary one. Its third bit says that the commit was flushed before its slot became the primary one. The
/// slots have 128 bytes, begin at 64 and 192, and end with a checksum of 16 bytes.
const HEADER: usize = 320;
const FLAGS: usize = 9;
const PRIMARY_IS_SECOND: u8 = 1;
const TWO_PHASE: u8 = 4;
const SLOT_SUMS: [Range<usize>; 2] = [176..192, 304..320];

/// Verifies all pages of a database's newest commit. redb itself does this only if the commit may be torn,
/// and panics when it meets damaged pages of any other commit. So this function shows redb the file with the
/// mark of a commit that may be torn, and stops it after the verification. Nothing is written.
///
/// # Errors
/// A page is damaged, or the file cannot be read.
pub(super) fn check(file: Box<dyn StorageBackend>) -> Result<(), redb::Error> {
    let mut header = [0; HEADER];
    let length = file.len()?;
    // redb itself reports a file that is too short for a header.
    if length < HEADER as u64 {
        return Ok(());
    }
    file.read(0, &mut header)?;
    let Some(flags) = header.get_mut(FLAGS).filter(|flags| **flags & TWO_PHASE != 0) else { return Ok(()) };
    let second = *flags & PRIMARY_IS_SECOND != 0;
    *flags &= !TWO_PHASE;
    // The other slot may have a torn commit. redb ignored it because of the flag that is now cleared, so make
    // its checksum wrong.
    let [first_sum, second_sum] = SLOT_SUMS;
    let sum = header.get_mut(if second { first_sum } else { second_sum });
    sum.into_iter().flatten().for_each(|byte| *byte = !*byte);
    let changes = Mutex::new(Changes { length, written: vec![(0, header.to_vec())] });
    let verified = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&verified);
    let opened = Database::builder()
        .set_cache_size(CHECK_CACHE_BYTES)
        .set_repair_callback(move |repair| {
            // 0: the repair begins. 0.3: the newest commit is damaged. 0.6: it is intact.
            seen.fetch_or(repair.progress() > 0.5, Ordering::Relaxed);
            if repair.progress() > 0.0 {
                repair.abort();
            }
        })
        .create_with_backend(Overlay { file, changes });
    match opened {
        Err(DatabaseError::RepairAborted) if !verified.load(Ordering::Relaxed) => {
            Err(redb::Error::Corrupted("a page is damaged".into()))
        }
        // Without any commit there is nothing to verify.
        Ok(_) | Err(DatabaseError::RepairAborted) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// A file with changes that are only in memory. Locks are those of the file.
#[derive(Debug)]
struct Overlay {
    file: Box<dyn StorageBackend>,
    changes: Mutex<Changes>,
}

#[derive(Debug)]
struct Changes {
    length: u64,
    /// Oldest first.
    written: Vec<(u64, Vec<u8>)>,
}

impl Overlay {
    fn changes(&self) -> MutexGuard<'_, Changes> {
        ignore_poison(self.changes.lock())
    }
}

/// Copies `from`, which is at `at` in the file, over the common part of `to`, which is at `offset`.
fn cover(to: &mut [u8], offset: u64, from: &[u8], at: u64) -> io::Result<()> {
    let before = usize::try_from(at.saturating_sub(offset)).map_err(io::Error::other)?;
    let skipped = usize::try_from(offset.saturating_sub(at)).map_err(io::Error::other)?;
    let to = to.get_mut(before..).unwrap_or_default();
    let from = from.get(skipped..).unwrap_or_default();
    to.iter_mut().zip(from).for_each(|(to, from)| *to = *from);
    Ok(())
}

impl StorageBackend for Overlay {
    fn len(&self) -> io::Result<u64> {
        Ok(self.changes().length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let there = self.file.len()?.saturating_sub(offset);
        let there = usize::try_from(there).unwrap_or(usize::MAX).min(out.len());
        let (old, new) = out.split_at_mut(there);
        self.file.read(offset, old)?;
        new.fill(0);
        let changes = self.changes();
        changes.written.iter().try_for_each(|(at, bytes)| cover(out, offset, bytes, *at))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.changes().length = len;
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.changes().written.push((offset, data.to_vec()));
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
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
