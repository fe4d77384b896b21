//! Limits of an import. The input comes from users, so every resource that an import uses has a limit.

use std::io;
use std::path::{Path, PathBuf};

/// Limits of one import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Most bytes of the source before decompression.
    pub source_bytes: u64,
    /// Most bytes of all layers together after decompression. This limits the space used in the
    /// spool directory.
    pub expanded_bytes: u64,
    /// Most bytes in holes and long runs of zeros, which take no room. With 0, they are treated as data.
    pub hole_bytes: u64,
    /// Most bytes of the finished image.
    pub image_bytes: u64,
    /// Most entries of all archives together.
    pub entries: u64,
    /// Most bytes of memory for names, link targets and attributes.
    pub memory_bytes: u64,
    /// Bytes of the spool directory's file system that stay free.
    pub free_bytes: u64,
}

impl Default for Limits {
    /// Enough for the largest images in use (tens of GiB of files), with at most 512 MiB of memory.
    fn default() -> Self {
        const GIB: u64 = 1 << 30;
        Self {
            source_bytes: 32 * GIB,
            expanded_bytes: 64 * GIB,
            // `/var/log/lastlog` has 1.2 TiB with the highest user id.
            hole_bytes: 2048 * GIB,
            image_bytes: 64 * GIB,
            entries: 2_000_000,
            memory_bytes: GIB / 2,
            free_bytes: 0,
        }
    }
}

/// A limit that was exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("there are more than {limit} {what}")]
pub struct LimitReached {
    /// What exceeds the limit.
    pub what: &'static str,
    /// The limit.
    pub limit: u64,
}

/// Counts the use of one resource against its limit.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    what: &'static str,
    limit: u64,
    used: u64,
}

impl Budget {
    /// Creates a budget of which nothing is used yet.
    pub fn new(what: &'static str, limit: u64) -> Self {
        Self { what, limit, used: 0 }
    }

    /// Uses `amount` of the budget.
    ///
    /// # Errors
    /// `amount` is more than is left.
    pub fn take(&mut self, amount: u64) -> Result<(), LimitReached> {
        self.used = self.used.saturating_add(amount);
        if self.used > self.limit {
            return Err(LimitReached { what: self.what, limit: self.limit });
        }
        Ok(())
    }

    /// Returns how much is not used yet.
    pub fn left(&self) -> u64 {
        self.limit.saturating_sub(self.used)
    }

    /// Gives back `amount`, which is no longer used.
    pub fn give_back(&mut self, amount: u64) {
        self.used = self.used.saturating_sub(amount);
    }
}

/// Returns the number of bytes in the type that budgets use.
pub fn length(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

/// Most bytes that are written between two checks of the free space.
const UNSEEN_MAX: u64 = 16 << 20;

/// Keeps a part of a file system free, however much is written.
#[derive(Debug, Clone)]
pub struct Reserve {
    directory: PathBuf,
    free_bytes: u64,
    /// Bytes written since the last check. `None` before the first one.
    unseen: Option<u64>,
}

impl Reserve {
    /// Keeps `free_bytes` of the file system of `directory` free.
    pub fn new(directory: &Path, free_bytes: u64) -> Self {
        Self { directory: directory.into(), free_bytes, unseen: None }
    }

    /// Checks that there is room for `bytes` more. Call it before writing them.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] when less than the reserve would be left.
    pub fn take(&mut self, bytes: u64) -> io::Result<()> {
        let unseen = self.unseen.map(|unseen| unseen.saturating_add(bytes));
        self.unseen = unseen.filter(|unseen| *unseen < UNSEEN_MAX);
        if self.free_bytes == 0 || self.unseen.is_some() {
            return Ok(());
        }
        self.unseen = Some(0);
        // If the free space is unknown, writing fails when the disk is full.
        let Ok(found) = nix::sys::statvfs::statvfs(&self.directory) else { return Ok(()) };
        let free = found.blocks_available().saturating_mul(found.fragment_size());
        if free < self.free_bytes.saturating_add(bytes) {
            let text = format!("{free} bytes are free, and {} are reserved", self.free_bytes);
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        Ok(())
    }
}
