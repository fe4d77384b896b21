//! The lock that the agent holds to replace the lease, and the guard to check the lease and act on it.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use crate::file_lock;

/// Name of the lock file in the run folder.
const FILE: &str = "lease.lock";
/// How long the guard waits for an agent that is replacing the lease, which takes less than a millisecond.
pub const TIME_MAX: Duration = Duration::from_millis(100);

/// The file cannot be opened or locked.
#[derive(Debug, thiserror::Error)]
#[error("cannot open or lock {path}")]
pub struct LockError {
    path: PathBuf,
    source: io::Error,
}

fn with_file<T>(run: &Path, lock: impl FnOnce(File) -> io::Result<T>) -> Result<T, LockError> {
    let path = run.join(FILE);
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
    file.and_then(lock).map_err(|source| LockError { path, source })
}

/// Waits until the guard is not acting on the lease, and keeps it from doing so until the result is dropped,
/// but no longer than [`TIME_MAX`]. The guard holds the lock while it tells the kernel which VMs to freeze.
///
/// # Errors
/// See [`LockError`].
pub fn take(run: &Path) -> Result<Flock<File>, LockError> {
    with_file(run, |mut file| {
        loop {
            match Flock::lock(file, FlockArg::LockExclusive) {
                Ok(locked) => return Ok(locked),
                Err((again, Errno::EINTR)) => file = again,
                Err((_, errno)) => return Err(errno.into()),
            }
        }
    })
}

/// Takes the lock for the guard; `None` if another process has held it for too long.
pub(crate) fn take_in_time(run: &Path) -> Result<Option<File>, LockError> {
    with_file(run, |file| Ok(file_lock::within(TIME_MAX, || file.try_lock())?.then_some(file)))
}
