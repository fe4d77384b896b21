//! Keeps layers and manifests on the disk for later pulls.
//!
//! Each file belongs to the server that sent it, because another server could claim to have any digest.
//! Readers ask that server whether the user may have the file, and check its digest. So the files need no
//! `fsync`, and each may be incomplete.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use blixard_http_client::Url;

use crate::file::{available_bytes, digest_of};
use crate::manifest::DOCUMENT_BYTES_MAX;

/// Most files. It bounds the time for listing them.
const FILES_MAX: usize = 4096;
/// How long a file stays without being used.
const UNUSED_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

type Held = BTreeMap<PathBuf, Weak<Entry>>;

/// A folder with what earlier pulls have downloaded. Clones share it. All public methods block.
#[derive(Debug, Clone)]
pub struct Cache {
    folder: Arc<Path>,
    held: Arc<Mutex<Held>>,
}

/// The place of one file. The cache does not evict the file while a pull holds this.
#[derive(Debug)]
pub(crate) struct Entry {
    pub path: PathBuf,
    /// Locked by the pull that downloads or checks a blob.
    pub turn: tokio::sync::Mutex<()>,
}

/// A file that no pull holds.
struct Idle {
    path: PathBuf,
    bytes: u64,
    used: SystemTime,
}

impl Cache {
    /// Opens or creates the folder.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn open(folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder)?;
        Ok(Self { folder: folder.into(), held: Arc::default() })
    }

    /// Returns the place for what `server` calls `name`.
    pub(crate) fn entry(&self, server: &Url, name: &str) -> Arc<Entry> {
        let key = digest_of(format!("{} {} {name}", server.host, server.port).as_bytes());
        let path = self.folder.join(key.trim_start_matches("sha256:"));
        let mut held = self.held();
        held.retain(|_, entry| entry.strong_count() > 0);
        held.get(&path).and_then(Weak::upgrade).unwrap_or_else(|| {
            let entry = Arc::new(Entry { path: path.clone(), turn: tokio::sync::Mutex::default() });
            held.insert(path, Arc::downgrade(&entry));
            entry
        })
    }

    /// Returns the bytes that can be evicted.
    pub fn bytes(&self) -> u64 {
        total(&self.idle())
    }

    /// Evicts the least recently used files beyond `bytes_max`. The cache also takes at most half of the
    /// space that would be free without it, not counting the `reserve` of the disk.
    pub fn trim(&self, bytes_max: u64, reserve: u64) {
        let files = self.idle();
        self.keep(&files, bytes_max.min(self.room(&files).saturating_sub(reserve) / 2));
    }

    /// Evicts files until the disk has `bytes` free, unless evicting all of them would not be enough.
    pub fn make_room(&self, bytes: u64) {
        let files = self.idle();
        if let Some(left) = self.room(&files).checked_sub(bytes) {
            self.keep(&files, left);
        }
    }

    /// Evicts all files that no download uses now.
    pub fn clear(&self) {
        self.keep(&self.idle(), 0);
    }

    /// The bytes that would be free without these files.
    fn room(&self, files: &[Idle]) -> u64 {
        available_bytes(&self.folder).unwrap_or(0).saturating_add(total(files))
    }

    fn keep(&self, files: &[Idle], mut bytes: u64) {
        for (number, file) in files.iter().enumerate() {
            let is_recent = number < FILES_MAX && file.used.elapsed().unwrap_or_default() < UNUSED_MAX;
            if is_recent && (1..=bytes).contains(&file.bytes) {
                bytes -= file.bytes;
                continue;
            }
            // The kernel is slow to free a large file. If the file is open, that happens after the unlock.
            let _open = File::open(&file.path);
            let held = self.held();
            if !is_held(&held, &file.path) {
                // After a failure, the next call tries again.
                fs::remove_file(&file.path).ok();
            }
        }
    }

    /// Lists the files that can be evicted, the most recently used one first.
    fn idle(&self) -> Vec<Idle> {
        let files = fs::read_dir(&self.folder).into_iter().flatten().flatten().filter_map(|file| {
            let found = file.metadata().ok()?;
            Some(Idle { path: file.path(), bytes: found.len(), used: found.modified().ok()? })
        });
        let mut files: Vec<Idle> = files.filter(|file| !is_held(&self.held(), &file.path)).collect();
        files.sort_by_key(|file| Reverse(file.used));
        files
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_held(held: &Held, path: &Path) -> bool {
    held.get(path).is_some_and(|entry| entry.strong_count() > 0)
}

fn total(files: &[Idle]) -> u64 {
    files.iter().map(|file| file.bytes).fold(0, u64::saturating_add)
}

impl Entry {
    /// Reads a manifest or an index. Blocks.
    pub fn document(&self) -> io::Result<Vec<u8>> {
        let mut document = Vec::new();
        self.touch()?.take(DOCUMENT_BYTES_MAX as u64).read_to_end(&mut document)?;
        Ok(document)
    }

    /// Puts the file at `path` too, where it outlasts an eviction. Blocks.
    pub fn link(&self, path: &Path) -> io::Result<()> {
        self.touch()?;
        if path.exists() {
            fs::remove_file(path)?;
        }
        // Some file systems have no hard links.
        fs::hard_link(&self.path, path).or_else(|_| fs::copy(&self.path, path).map(drop))
    }

    fn touch(&self) -> io::Result<File> {
        let file = File::open(&self.path)?;
        file.set_modified(SystemTime::now())?;
        Ok(file)
    }
}
