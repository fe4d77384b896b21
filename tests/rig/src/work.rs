//! Folders for large files that are deleted with the process.

use nix::sys::statvfs::{FsFlags, statvfs};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

const PREFIX: &str = "blixard-rig.";
/// A file system in memory.
const MEMORY: &str = "/dev/shm";
/// A build needs 1.5 GiB. With this much room, the machine has enough memory for a compiler beside it.
const BUILD_ROOM: u64 = 6 << 30;

/// The folder could not be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot create a working folder in {parent}")]
pub struct Error {
    parent: String,
    #[source]
    source: io::Error,
}

/// A new folder in `$TMPDIR`, or in `/var/tmp`, because `/tmp` is often in memory. It is locked while it is
/// in use. A killed rig leaves its folder unlocked, and a later one removes it.
pub struct WorkFolder {
    folder: TempDir,
    _lock: File,
}

impl WorkFolder {
    /// Creates a folder, and removes those that killed processes left.
    pub fn new() -> Result<Self, Error> {
        Self::with_default("/var/tmp")
    }

    /// Like [`Self::new`], but prefers memory. On some disks, creating and deleting the many files of a root
    /// file system takes most of the time of a build.
    pub fn for_a_build() -> Result<Self, Error> {
        let fits = statvfs(MEMORY).is_ok_and(|found| {
            !found.flags().intersects(FsFlags::ST_NOEXEC | FsFlags::ST_NODEV | FsFlags::ST_RDONLY)
                && found.blocks_available().saturating_mul(found.fragment_size()) >= BUILD_ROOM
        });
        if fits { Self::with_default(MEMORY) } else { Self::new() }
    }

    fn with_default(parent: &str) -> Result<Self, Error> {
        let variable = std::env::var_os("TMPDIR").filter(|value| !value.is_empty());
        let parent = variable.map_or_else(|| parent.into(), PathBuf::from);
        sweep(&parent);
        let make = || {
            let folder = tempfile::Builder::new().prefix(PREFIX).tempdir_in(&parent)?;
            let lock = File::open(folder.path())?;
            lock.lock()?;
            Ok(Self { folder, _lock: lock })
        };
        make().map_err(|source| Error { parent: parent.display().to_string(), source })
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        self.folder.path()
    }
}

fn sweep(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let ours = entry.file_name().to_str().is_some_and(|name| name.starts_with(PREFIX));
        // A younger folder may exist already but not be locked yet.
        let age = entry.metadata().and_then(|m| m.modified()).ok().and_then(|time| time.elapsed().ok());
        if !ours || age.is_none_or(|age| age < Duration::from_secs(60)) {
            continue;
        }
        let Ok(folder) = File::open(entry.path()) else { continue };
        if folder.try_lock().is_ok() {
            _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_folder_in_use_is_never_removed() {
        let parent = tempfile::tempdir().unwrap();
        let old = std::time::SystemTime::now() - Duration::from_secs(3600);
        let make = |name: &str| {
            let path = parent.path().join(format!("{PREFIX}{name}"));
            fs::create_dir(&path).unwrap();
            File::open(&path).unwrap().set_modified(old).unwrap();
            path
        };
        let (used, left) = (make("used"), make("left"));
        let lock = File::open(&used).unwrap();
        lock.lock().unwrap();
        sweep(parent.path());
        assert!(used.exists());
        assert!(!left.exists());
    }
}
