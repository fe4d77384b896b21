//! The content store: images, kernels and initial RAM file systems, identified by their digests. The agent
//! copies and hashes content but never parses it.
//!
//! A file `blobs/HEX` is complete and verified, because it gets this name only after it was hashed and
//! flushed. Unfinished copies are in `blobs/incoming`, which is emptied when the agent starts.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_agent_api::{BlobRef, Digest, VmPlan};
use blixard_util::locks::ignore_poison;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

use crate::{copy, durable};

/// Largest content in bytes (1 TiB).
pub const BLOB_BYTES_MAX: u64 = 1 << 40;
/// Content is stored only if this many bytes stay free: the agent's records and the volumes of VMs are on the
/// same disk.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// How long content is kept that the plan does not name.
const UNNAMED_TIME: Duration = Duration::from_secs(600);

/// Why content was not stored or opened.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The announced size is above the limit.
    #[error("the announced size is {size} bytes, the maximum is {BLOB_BYTES_MAX}")]
    TooLarge {
        /// Announced size in bytes.
        size: u64,
    },
    /// What was passed is not a regular file opened for reading.
    #[error("the descriptor is not a regular file that is open for reading")]
    NotAFile,
    /// The file does not have the announced size.
    #[error("the file has {found} bytes instead of the announced {announced}")]
    Size {
        /// Size of the file in bytes.
        found: u64,
        /// Announced size in bytes.
        announced: u64,
    },
    /// The content does not have the announced digest.
    #[error("the digest of the content is not {announced}")]
    Digest {
        /// Announced digest.
        announced: Digest,
    },
    /// There is no space for the content.
    #[error(
        "no space for content of {size} bytes: {free} bytes are free, and {FREE_BYTES_MIN} must stay free"
    )]
    NoSpace {
        /// Size of the content in bytes.
        size: u64,
        /// Free space in bytes.
        free: u64,
    },
    /// A file operation failed.
    #[error("cannot {operation}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

fn failed(operation: &'static str) -> impl Fn(io::Error) -> StoreError {
    move |source| StoreError::Io { operation, source }
}

/// The content store.
#[derive(Debug)]
pub struct Store {
    folder: PathBuf,
    incoming: PathBuf,
    next: AtomicU64,
    here: Mutex<BTreeMap<Digest, Entry>>,
}

#[derive(Debug)]
struct Entry {
    size: u64,
    /// When the plan stopped naming it.
    unnamed: Option<Instant>,
    /// When it was last compared with its digest; `None` if this agent has not done that yet.
    checked: Option<Instant>,
    /// When a comparison that has failed is tried again.
    retry: Option<Instant>,
}

impl Store {
    /// Opens the store in `folder`, which is created if it does not exist.
    ///
    /// # Errors
    /// See [`StoreError::Io`].
    pub fn open(folder: &Path) -> Result<Self, StoreError> {
        let incoming = folder.join("incoming");
        durable::remove_folder(&incoming).map_err(failed("empty the folder of unfinished content"))?;
        durable::folder(&incoming).map_err(failed("create the folder for content"))?;
        let mut here = BTreeMap::new();
        for entry in fs::read_dir(folder).map_err(failed("list content"))? {
            let entry = entry.map_err(failed("list content"))?;
            let name = entry.file_name();
            let digest = name.to_str().and_then(|hex| format!("sha256:{hex}").parse::<Digest>().ok());
            if let (Some(digest), Ok(data)) = (digest, entry.metadata()) {
                here.insert(digest, Entry { size: data.len(), unnamed: None, checked: None, retry: None });
            }
        }
        Ok(Self { folder: folder.into(), incoming, next: AtomicU64::new(0), here: Mutex::new(here) })
    }

    fn here(&self) -> MutexGuard<'_, BTreeMap<Digest, Entry>> {
        ignore_poison(self.here.lock())
    }

    /// True when this content is here.
    pub fn has(&self, blob: &BlobRef) -> bool {
        self.here().get(&blob.digest).is_some_and(|entry| entry.size == blob.size_bytes)
    }

    /// True when all content that a VM needs is here.
    pub fn has_content_of(&self, plan: &VmPlan) -> bool {
        plan.blobs().all(|blob| self.has(&blob))
    }

    /// Content that is here, in order of digest.
    pub fn list(&self) -> Vec<BlobRef> {
        let blob = |(digest, entry): (&Digest, &Entry)| BlobRef { digest: *digest, size_bytes: entry.size };
        self.here().iter().map(blob).collect()
    }

    /// Copies the content of `file` into the store, if its size and digest are as announced.
    ///
    /// # Errors
    /// See [`StoreError`]; nothing is stored then.
    pub fn put(&self, blob: &BlobRef, file: OwnedFd) -> Result<(), StoreError> {
        if blob.size_bytes > BLOB_BYTES_MAX {
            return Err(StoreError::TooLarge { size: blob.size_bytes });
        }
        let flags = fcntl(&file, FcntlArg::F_GETFL).map_err(|_| StoreError::NotAFile)?;
        let flags = OFlag::from_bits_retain(flags);
        let readable = flags & OFlag::O_ACCMODE != OFlag::O_WRONLY && !flags.contains(OFlag::O_PATH);
        let from = File::from(file);
        let data = from.metadata().map_err(|_| StoreError::NotAFile)?;
        if !readable || !data.is_file() {
            return Err(StoreError::NotAFile);
        }
        if data.len() != blob.size_bytes {
            return Err(StoreError::Size { found: data.len(), announced: blob.size_bytes });
        }
        if self.has(blob) {
            return Ok(());
        }
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let path = self.incoming.join(number.to_string());
        let stored = self.copy(blob, &from, &path);
        if stored.is_err() {
            // If this fails, the next start of the agent removes the file.
            let _ = durable::remove_file(&path);
        }
        stored
    }

    fn copy(&self, blob: &BlobRef, from: &File, path: &Path) -> Result<(), StoreError> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        let to = options.open(path).map_err(failed("create a file for the content"))?;
        // Extents that are shared with the node's file take no room.
        if !copy::reflink(from, &to) {
            let free = self.free_bytes().map_err(failed("get the free space for content"))?;
            if free < blob.size_bytes.saturating_add(FREE_BYTES_MIN) {
                return Err(StoreError::NoSpace { size: blob.size_bytes, free });
            }
        }
        let found = copy::hashed(from, &to, blob.size_bytes).map_err(failed("copy the content"))?;
        if found.map(Digest::from_bytes) != Some(blob.digest) {
            return Err(StoreError::Digest { announced: blob.digest });
        }
        to.set_permissions(fs::Permissions::from_mode(0o400))
            .map_err(failed("make the content read-only"))?;
        to.sync_all().map_err(failed("flush the content"))?;
        let place = self.path(&blob.digest);
        fs::rename(path, &place).map_err(failed("rename the content"))?;
        durable::sync_folder_of(&place).map_err(failed("flush the name of the content"))?;
        let entry =
            Entry { size: blob.size_bytes, unnamed: None, checked: Some(Instant::now()), retry: None };
        self.here().insert(blob.digest, entry);
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let found = nix::sys::statvfs::statvfs(&self.folder)?;
        Ok(found.blocks_available().saturating_mul(found.fragment_size()))
    }

    /// The content that has not been compared with its digest for the longest time, if that is at least
    /// `time`. Content whose comparison is postponed is left out.
    pub fn unchecked_for(&self, time: Duration, now: Instant) -> Option<BlobRef> {
        let here = self.here();
        let due = here.iter().filter(|(_, entry)| entry.retry.is_none_or(|at| at <= now));
        let (digest, entry) = due.min_by_key(|(_, entry)| entry.checked)?;
        let recent = entry.checked.is_some_and(|at| now.saturating_duration_since(at) < time);
        (!recent).then_some(BlobRef { digest: *digest, size_bytes: entry.size })
    }

    /// Notes that content was compared with its digest. Damaged content is removed, so that the node sends it
    /// again. Open files stay readable.
    ///
    /// # Errors
    /// See [`StoreError::Io`].
    pub fn checked(&self, digest: &Digest, intact: bool, now: Instant) -> Result<(), StoreError> {
        let mut here = self.here();
        if let Some(entry) = here.get_mut(digest) {
            entry.checked = Some(now);
            entry.retry = None;
        }
        if !intact {
            durable::remove_file(&self.path(digest)).map_err(failed("remove damaged content"))?;
            here.remove(digest);
        }
        Ok(())
    }

    /// Notes that content could not be compared with its digest, and when to try again.
    pub fn postpone(&self, digest: &Digest, until: Instant) {
        if let Some(entry) = self.here().get_mut(digest) {
            entry.retry = Some(until);
        }
    }

    /// Whether the last comparison of any content has failed.
    pub fn has_postponed(&self) -> bool {
        self.here().values().any(|entry| entry.retry.is_some())
    }

    /// Counts content as missing, so that the node sends it again. Its file stays until a new copy replaces
    /// it. Returns false if the content was removed or stored again after `since`.
    pub fn forget(&self, digest: &Digest, since: Instant) -> bool {
        let mut here = self.here();
        let is_same = here.get(digest).is_some_and(|entry| entry.checked.is_none_or(|at| at < since));
        if is_same {
            here.remove(digest);
        }
        is_same
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.folder.join(digest.hex())
    }

    /// Opens content for reading.
    ///
    /// # Errors
    /// See [`StoreError::Io`].
    pub fn open_blob(&self, blob: &BlobRef) -> Result<OwnedFd, StoreError> {
        let file = File::open(self.path(&blob.digest)).map_err(failed("open content"))?;
        Ok(file.into())
    }

    /// Removes content that `named` has not known for ten minutes. Without this delay, content would be sent
    /// twice if one plan drops it and a later one names it again. Returns whether something was removed. Open
    /// files stay readable.
    pub fn clean(&self, named: impl Fn(&Digest) -> bool, now: Instant) -> bool {
        let mut here = self.here();
        let mut removed = false;
        here.retain(|digest, entry| {
            if named(digest) {
                entry.unnamed = None;
                return true;
            }
            let since = *entry.unnamed.get_or_insert(now);
            let stays = now.saturating_duration_since(since) < UNNAMED_TIME
                || durable::remove_file(&self.folder.join(digest.hex())).is_err();
            removed |= !stays;
            stays
        });
        removed
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use sha2::{Digest as _, Sha256};

    use super::*;
    use crate::durable::tests::on_small_disk;

    #[test]
    fn content_that_would_leave_too_little_space_is_refused() {
        on_small_disk(|place| {
            let store = Store::open(&place.join("blobs")).unwrap();
            let content = [1; 4096];
            let digest = Digest::from_bytes(Sha256::digest(content).into());
            let blob = BlobRef { digest, size_bytes: 4096 };
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&content).unwrap();
            let refused = store.put(&blob, file.into()).unwrap_err();
            assert!(matches!(refused, StoreError::NoSpace { size: 4096, .. }), "{refused}");
            assert!(!store.has(&blob));
        });
    }

    #[test]
    fn content_that_is_too_large_or_has_no_folder_is_refused_with_the_reason() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        fs::remove_dir(folder.path().join("incoming")).unwrap();
        let digest = Digest::from_bytes(Sha256::digest(b"").into());
        let put = |size_bytes| {
            store.put(&BlobRef { digest, size_bytes }, tempfile::tempfile().unwrap().into()).unwrap_err()
        };
        assert!(matches!(put(BLOB_BYTES_MAX + 1), StoreError::TooLarge { .. }));
        assert_eq!(put(0).to_string(), "cannot create a file for the content");
        assert!(store.list().is_empty());
    }

    #[test]
    fn content_is_removed_after_no_plan_has_named_it_for_ten_minutes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(Digest::from_bytes([1; 32]).hex());
        fs::write(&path, b"data").unwrap();
        let (store, begin) = (Store::open(folder.path()).unwrap(), Instant::now());
        let clean =
            |named: bool, minutes: u64| store.clean(|_| named, begin + Duration::from_secs(60 * minutes));
        assert!(!clean(false, 0) && !clean(true, 9) && !clean(false, 10) && !clean(false, 19));
        assert!(path.exists() && clean(false, 20));
        assert!(!path.exists() && store.list().is_empty());
    }
}
