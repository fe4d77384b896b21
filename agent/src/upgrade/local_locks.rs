//! Guests of the last release keep their file locks to themselves, until they boot again. Beside a guest
//! whose locks reach the host, both would get the same lock. So they never have the same files at a time,
//! unless both only read.
//!
//! The mounts of the daemons decide, because a running VM keeps those with which it was started, and an offer
//! may lie inside a share.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;

/// The last release has created this file beside the sockets of each VM with shared files.
const MARK: &str = "refused-database";
/// The name of a daemon that continues for such a guest.
pub const CONTINUING: &str = "blixard-fs-local-locks";
/// An option with which the last release has started virtiofsd.
const OLD_OPTION: &str = "--modcaps=-mknod:-setfcap";

/// Whether the guest with these sockets keeps its locks to itself.
pub fn is_marked(sockets: &Path) -> bool {
    sockets.join(MARK).exists()
}

/// Records whether the guest that is about to run with these sockets keeps its locks to itself.
pub fn mark(sockets: &Path, has_local_locks: bool) -> io::Result<()> {
    let file = sockets.join(MARK);
    if has_local_locks { fs::write(file, "") } else { crate::durable::remove_file(&file) }
}

struct Mount {
    device: String,
    /// Its top in the file system.
    folder: PathBuf,
    writable: bool,
}

/// Reads a line of `mountinfo` (`proc_pid_mountinfo(5)`).
fn mount(line: &str) -> Option<Mount> {
    let [_, _, device, folder, _, options] = line.split(' ').take(6).collect::<Vec<_>>().try_into().ok()?;
    Some(Mount { device: device.into(), folder: folder.into(), writable: options.starts_with("rw") })
}

/// A daemon that still sees the host has none. It is starting, and is checked when it has its own root.
fn mounts(process: &Path) -> Vec<Mount> {
    let text = fs::read(process.join("mountinfo")).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    if text.lines().any(|line| line.split(' ').nth(4) == Some("/proc")) {
        vec![]
    } else {
        text.lines().filter_map(mount).collect()
    }
}

fn collide(one: &Mount, other: &Mount) -> bool {
    one.device == other.device
        && (one.writable || other.writable)
        && (one.folder.starts_with(&other.folder) || other.folder.starts_with(&one.folder))
}

/// Whether the guest of a daemon has local locks; `None` for other processes.
fn has_local_locks(process: &Path) -> Option<bool> {
    let words = fs::read(process.join("cmdline")).ok()?;
    let words = String::from_utf8_lossy(&words);
    let is_old = words.split('\0').any(|word| word == OLD_OPTION || word == CONTINUING);
    let is_daemon = is_old || words.split('\0').next() == Some(crate::share::helper::DAEMON);
    // The agent cannot look into a process of a user that only has such a name.
    (is_daemon && process.join("root").read_link().is_ok()).then_some(is_old)
}

/// Checks a daemon that has started, before it gets its guest.
///
/// # Errors
/// A guest of the other kind has some of its files.
pub fn check(daemon: i32, local_locks: bool) -> io::Result<()> {
    /// No old guest has run at the last check, and none has continued since.
    static ALL_NEW: Mutex<bool> = Mutex::new(false);
    let mut all_new = ignore_poison(ALL_NEW.lock());
    if *all_new && !local_locks {
        return Ok(());
    }
    let processes = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    let others: Vec<_> = processes.filter(|it| has_local_locks(it) == Some(!local_locks)).collect();
    *all_new = others.is_empty() && !local_locks;
    let own = mounts(&Path::new("/proc").join(daemon.to_string()));
    if !others.iter().flat_map(|it| mounts(it)).any(|other| own.iter().any(|it| collide(it, &other))) {
        return Ok(());
    }
    let why = if local_locks {
        "this guest has booted before the upgrade, so its locks would not exclude the newer VM that has the \
         same files; stop this VM and start it again"
    } else {
        "a VM that has booted before the upgrade has the same files, and locks would not exclude it; \
         stop all VMs that use them, then start them again"
    };
    Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
}
