//! VMs that the last release has started. Their locks do not reach the host.

use std::fs::File;
use std::io;

use super::host_lock;
use super::ranges::END;

/// Such a VM marks a database that it has open for writing with a lock on one byte from here on.
const MARKS: u64 = 1 << 62;

/// Fails with `EAGAIN` while one of them writes to the file.
pub fn check_no_older_writer(file: &File) -> io::Result<()> {
    match host_lock::conflict(file, libc::F_WRLCK, MARKS, END)? {
        Some(mark) if mark.first == mark.last && !mark.is_exclusive => {
            Err(io::Error::from_raw_os_error(libc::EAGAIN))
        }
        _ => Ok(()),
    }
}
