//! The node's own record of its lease, in a file. The guard and a restarted agent read it, because a dead
//! agent misses renewals.

use std::fs::{self, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::plan::Generation;

/// Name of the file, beside the node's socket.
pub const FILE: &str = "lease.json";
/// Largest size of the file in bytes.
const FILE_BYTES_MAX: u64 = 4096;

/// The boot id of this host. A lease is valid only for the boot with its id.
///
/// # Errors
/// An I/O error.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// A lease that a node holds. Its values mean the same as in [`Request::Renew`](crate::Request::Renew).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLease {
    /// Boot id of the boot for which the lease is valid (`/proc/sys/kernel/random/boot_id`).
    pub boot: String,
    /// End of the lease, in milliseconds of CLOCK_BOOTTIME.
    pub until_ms: u64,
    /// Oldest plan with which the lease is valid.
    pub generation: Generation,
}

impl HeldLease {
    /// Replaces the file. Readers see either the old or the new lease.
    ///
    /// # Errors
    /// An I/O error; the file is then unchanged.
    pub fn put(&self, path: &Path) -> io::Result<()> {
        blixard_util::file::put(path, 0o644, &serde_json::to_vec(self)?)
    }

    /// Reads the file; `None` if there is none. The node owns the file, and its readers have more privileges.
    /// So this function accepts only a regular file, follows no symbolic link, does not block on a FIFO, and
    /// reads a limited number of bytes.
    ///
    /// # Errors
    /// An I/O error, also if this is not a regular file or not a lease.
    pub fn read(path: &Path) -> io::Result<Option<Self>> {
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = match OpenOptions::new().read(true).custom_flags(flags).open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        if !file.metadata()?.is_file() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut text = Vec::new();
        file.take(FILE_BYTES_MAX).read_to_end(&mut text)?;
        Ok(Some(serde_json::from_slice(&text)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_put_is_read_and_what_is_no_such_file_is_refused_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        assert_eq!(HeldLease::read(&path).unwrap(), None);
        for until_ms in [1, 2] {
            let held = HeldLease { boot: "b".into(), until_ms, generation: Generation(7) };
            held.put(&path).unwrap();
            assert_eq!(HeldLease::read(&path).unwrap(), Some(held));
        }
        fs::write(&path, vec![b' '; 1 << 20]).unwrap();
        assert_eq!(HeldLease::read(&path).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", &path).unwrap();
        HeldLease::read(&path).unwrap_err();
        fs::remove_file(&path).unwrap();
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(HeldLease::read(&path).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
