//! The files that a guest has open through its `blixard-fs`.
//!
//! A daemon that continues for a suspended guest opens these files again by their paths. It reports a file
//! that has gone only to the guest, and does not notice one that was replaced. So the agent compares both
//! lists before the guest runs.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use nix::sys::statfs::{PROC_SUPER_MAGIC, statfs};
use serde::{Deserialize, Serialize};

use crate::guest_text::printable;

/// What the kernel appends to the path of a file without a name.
const DELETED: &str = " (deleted)";
/// The link of a descriptor has these bits if the file is open for reading or writing.
const ACCESS_BITS: u32 = 0o600;

/// The regular files, by their paths in the daemon's root folder.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFiles(BTreeMap<String, OpenFile>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct OpenFile {
    inode: u64,
    /// File systems give the inode of a deleted file to the next new one.
    created: Option<Duration>,
    /// Size and time of modification.
    content: (u64, i64, i64),
    /// The guest holds a lock on it, so it relies on the content.
    is_locked: bool,
}

/// A path for messages. The first name in a share is only the number of a part.
fn shown(path: &str, is_share: bool) -> String {
    let inside = path.trim_start_matches('/');
    match inside.split_once('/') {
        None if is_share => "a file that it mounts by itself".into(),
        Some((_, rest)) if is_share => format!("the file {}", printable(rest)),
        _ => format!("the file {}", printable(inside)),
    }
}

impl OpenFiles {
    /// Lists the files of a daemon whose queues are stopped.
    ///
    /// # Errors
    /// Also if another daemon could not open one of them again.
    pub fn of(pid: i32, is_share: bool) -> io::Result<Self> {
        let (process, mut files) = (Path::new("/proc").join(pid.to_string()), BTreeMap::new());
        for entry in fs::read_dir(process.join("fd"))? {
            let entry = entry?;
            let (link, target) = match fs::read_link(entry.path()) {
                // The daemon is still closing the socket of its state.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                target => (entry.path(), target?),
            };
            let path = target.to_string_lossy();
            if !path.starts_with('/') || path.starts_with("/memfd:") {
                continue;
            }
            let deleted = path.strip_suffix(DELETED);
            if is_share && deleted.is_some_and(|path| path.matches('/').count() == 1) {
                return Err(io::Error::other(
                    "a path that it mounts was replaced on the host; restart it first",
                ));
            }
            if entry.metadata()?.mode() & ACCESS_BITS == 0 {
                continue;
            }
            let data = fs::metadata(&link)?;
            if !data.is_file() || statfs(&link)?.filesystem_type() == PROC_SUPER_MAGIC {
                continue;
            }
            if let Some(path) = deleted {
                let file = shown(path, is_share);
                return Err(io::Error::other(format!("{file} was deleted, and the guest still has it open")));
            }
            if target.to_str().is_none() {
                let file = shown(&path, is_share);
                return Err(io::Error::other(format!("the guest has {file} open, whose name is not UTF-8")));
            }
            let details = fs::read_to_string(process.join("fdinfo").join(entry.file_name()))?;
            let created = data.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            let content = (data.size(), data.mtime(), data.mtime_nsec());
            let file = OpenFile { inode: data.ino(), created, content, is_locked: false };
            let is_locked = details.lines().any(|it| it.starts_with("lock:"));
            let has_flock = details.lines().any(|it| it.starts_with("lock:") && it.contains(" FLOCK "));
            // Such a lock may guard something else, and nothing would show that others have held it
            // meanwhile.
            if has_flock || (is_locked && data.size() == 0) {
                let file = shown(&path, is_share);
                return Err(io::Error::other(format!(
                    "the guest holds a lock on {file}, which others could take while it is suspended"
                )));
            }
            files.entry(path.into()).or_insert(file).is_locked |= is_locked;
        }
        Ok(Self(files))
    }

    /// Whether the guest has no file open.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks that a new daemon has the same files open.
    ///
    /// # Errors
    /// The first difference.
    pub fn check_reopened(&self, pid: i32, is_share: bool) -> io::Result<()> {
        let Self(reopened) = Self::of(pid, is_share)?;
        // The last release has also suspended guests with a lock on an empty file, which guards its folder.
        let locks = self.0.iter().filter(|(_, it)| it.is_locked && it.content.0 == 0);
        let locked_folders: Vec<&Path> = locks.filter_map(|(path, _)| Path::new(path).parent()).collect();
        for (path, before) in &self.0 {
            let is_locked = || {
                before.is_locked || locked_folders.iter().any(|folder| Path::new(path).starts_with(folder))
            };
            let what = match reopened.get(path) {
                None => "is missing",
                Some(now) if (now.inode, now.created) != (before.inode, before.created) => "was replaced",
                Some(now) if now.content != before.content && is_locked() => "has changed",
                Some(_) => continue,
            };
            return Err(io::Error::other(format!(
                "the guest has {} open, which {what}",
                shown(path, is_share)
            )));
        }
        Ok(())
    }
}
