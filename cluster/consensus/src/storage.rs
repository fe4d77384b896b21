//! Where a member stores its log and its state, and how its disk work is run: with files and threads of the
//! host, or with what a simulation uses instead.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::BODY_BYTES_MAX;
use redb::{Database, StorageBackend};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::ConsensusError;
pub use super::db::open as open_database;
pub use super::file_names::{LOG, STATE};
use super::log_store::Writer;
use super::reserved::Reserved;
use super::vault::Vault;

/// Name of the log's journal.
pub const JOURNAL: &str = "log.journal";
/// Size of a new journal in bytes. It limits how much of the log is only in the journal and in memory, and
/// must be written to the database after a crash. The first programs with journals did not store their size,
/// which was this.
const JOURNAL_BYTES: usize = 4 << 20;
/// A snapshot is taken after this many bytes of log entries, and at most as many bytes of older ones are kept
/// for members that are behind. There is room for 64 of the largest requests each time, so the log takes
/// about 128 MiB, and not the 2 GiB of 2,000 such entries. Usual entries have a few KiB, and reach the limit
/// of their number first.
const LOG_BYTES_MAX: u64 = 64 * BODY_BYTES_MAX as u64;

/// The storage of a member.
pub trait Storage: Send + Sync {
    /// Opens the database with this name with [`open_database`].
    ///
    /// # Errors
    /// redb cannot open it.
    fn open(&self, name: &str, cache_bytes: usize) -> Result<Database, redb::DatabaseError>;

    /// Opens the log's journal, or creates it. Returns its size in bytes, too.
    ///
    /// # Errors
    /// It cannot be opened.
    fn journal(&self) -> io::Result<(Box<dyn StorageBackend>, usize)>;

    /// A snapshot is taken after this many bytes of log entries, and at most as many bytes of older ones are
    /// kept.
    fn log_bytes_max(&self) -> u64 {
        LOG_BYTES_MAX
    }

    /// The folder for the lines of the audit log, if they are kept.
    fn audit(&self) -> Option<PathBuf> {
        None
    }

    /// The folder for the newest changes and events, if they are kept across restarts.
    fn history(&self) -> Option<PathBuf> {
        None
    }

    /// What encrypts the stored values. By default they are not encrypted.
    fn vault(&self) -> Arc<Vault> {
        Arc::default()
    }

    /// Starts the log's writer and does not wait for its end.
    ///
    /// # Errors
    /// It cannot be started.
    fn run(&self, writer: Writer) -> io::Result<()>;
}

/// A folder of the host, and threads for disk work.
#[derive(Debug, Clone)]
pub struct Folder(PathBuf, Arc<Vault>);

impl Folder {
    /// Storage in this folder, which exists.
    pub fn new(path: &Path) -> Self {
        Self(path.to_owned(), Arc::default())
    }

    /// Storage in this folder, which is created when there is none.
    ///
    /// # Errors
    /// [`ConsensusError::Folder`].
    pub fn make(path: &Path) -> Result<Self, ConsensusError> {
        let made = std::fs::create_dir_all(path);
        made.map_err(|source| ConsensusError::Folder { path: path.to_owned(), source })?;
        Ok(Self::new(path))
    }

    /// Like [`Self::make`], in the folder of a node, whose keys encrypt the stored values.
    ///
    /// # Errors
    /// [`ConsensusError::Folder`], [`ConsensusError::Copy`] or [`ConsensusError::Keys`].
    pub fn of_node(path: &Path) -> Result<Self, ConsensusError> {
        let folder = Self::make(path)?;
        super::upgrade::copy::keep(path)?;
        Ok(folder.with_vault(Vault::open(path)?))
    }

    pub(super) fn with_vault(self, vault: Vault) -> Self {
        Self(self.0, Arc::new(vault))
    }
}

impl Storage for Folder {
    fn vault(&self) -> Arc<Vault> {
        Arc::clone(&self.1)
    }

    fn audit(&self) -> Option<PathBuf> {
        Some(self.0.join(crate::audit::FOLDER))
    }

    fn history(&self) -> Option<PathBuf> {
        Some(self.0.clone())
    }

    fn open(&self, name: &str, cache_bytes: usize) -> Result<Database, redb::DatabaseError> {
        open_database(Reserved::open(&self.0, name)?, cache_bytes)
    }

    fn journal(&self) -> io::Result<(Box<dyn StorageBackend>, usize)> {
        // On a file system that copies on write, overwriting needs room too.
        let file = Reserved::open(&self.0, JOURNAL)?;
        // Flush the folder, too: otherwise a new file may be gone after a power loss.
        std::fs::File::open(&self.0)?.sync_all()?;
        Ok((Box::new(file), JOURNAL_BYTES))
    }

    fn run(&self, writer: Writer) -> io::Result<()> {
        std::thread::Builder::new().name("raft-log".into()).spawn(move || writer.run()).map(drop)
    }
}

/// Removes a file if it exists.
pub(super) fn remove_file(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Whether tasks can continue on other threads. With a single-threaded runtime, disk work is done in place,
/// which also keeps the order of events deterministic.
fn has_threads() -> bool {
    Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs disk work that blocks, on another thread.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if has_threads() { tokio::task::spawn_blocking(work).await.map_err(io::Error::other)? } else { work() }
}

/// Runs disk work that blocks, on this thread. Its other tasks continue on other threads.
pub(super) fn blocking_here<T>(work: impl FnOnce() -> T) -> T {
    if has_threads() { tokio::task::block_in_place(work) } else { work() }
}
