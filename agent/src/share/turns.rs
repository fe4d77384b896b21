//! Lets one daemon at a time have a database open for writing.
//!
//! Each daemon locks a byte of its own, far beyond the end of the file. The lock belongs to the open file, so
//! the kernel releases it when the guest closes the file or the VM ends. A daemon has its turn if it finds no
//! other lock after it has set its own.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};

/// Longest wait for a turn. All other requests to the daemon wait too.
const PATIENCE: Duration = Duration::from_secs(5);
/// A guest trusts the size that it knows of a file for a second, even if it opens the file again.
const CACHE_TIME: Duration = Duration::from_millis(1100);
/// The extended attribute that names the daemon which had the last turn.
const LAST_WRITER: &CStr = c"user.blixard.writer";

/// One daemon.
#[derive(Debug, Clone, Copy)]
pub struct Writer {
    byte: i64,
}

impl Writer {
    pub fn new(random: u64) -> Self {
        Self { byte: (1 << 62) + (random >> 3).cast_signed() }
    }

    /// Shows others that this daemon has the file open.
    pub fn announce(self, file: &File) -> io::Result<()> {
        self.set_lock(file, libc::F_RDLCK)
    }

    /// Returns false if another daemon keeps the file open, or a program of the host keeps it locked.
    pub fn take_turn(self, file: &File) -> io::Result<bool> {
        let (begin, had_turn) = (Instant::now(), is_locked(file, self.byte, 1)?);
        while !self.try_turn(file)? {
            if begin.elapsed() > PATIENCE {
                return Ok(false);
            }
            // The pauses of two daemons differ, so they do not collide again.
            sleep(Duration::from_micros(5000 + self.byte.cast_unsigned() % 5000));
        }
        if !self.replace_last_writer(file) && !had_turn {
            let data = file.metadata()?;
            if data.len() > 0 {
                sleep(CACHE_TIME.saturating_sub(data.modified()?.elapsed().unwrap_or_default()));
            }
        }
        Ok(true)
    }

    fn try_turn(self, file: &File) -> io::Result<bool> {
        if self.has_rival(file)? {
            return Ok(false);
        }
        self.announce(file)?;
        if self.has_rival(file)? { self.set_lock(file, libc::F_UNLCK).map(|()| false) } else { Ok(true) }
    }

    fn has_rival(self, file: &File) -> io::Result<bool> {
        Ok(is_locked(file, 0, self.byte)? || is_locked(file, self.byte + 1, 0)?)
    }

    fn set_lock(self, file: &File, kind: i32) -> io::Result<()> {
        Ok(fcntl(file, FcntlArg::F_OFD_SETLK(&lock(kind, self.byte, 1))).map(drop)?)
    }

    /// Returns whether this daemon was the last writer already.
    fn replace_last_writer(self, file: &File) -> bool {
        let (fd, own, mut last) = (file.as_raw_fd(), self.byte.to_le_bytes(), [0; 8]);
        // SAFETY: the kernel reads the constant name, and writes at most the length of the array.
        let read = unsafe { libc::fgetxattr(fd, LAST_WRITER.as_ptr(), last.as_mut_ptr().cast(), last.len()) };
        if Errno::result(read).is_ok() && last == own {
            return true;
        }
        // SAFETY: the kernel reads the constant name and the array. After a failure the next turn waits too.
        unsafe { libc::fsetxattr(fd, LAST_WRITER.as_ptr(), own.as_ptr().cast(), own.len(), 0) };
        false
    }
}

/// A length of 0 stands for all further bytes.
fn lock(kind: i32, l_start: i64, l_len: i64) -> libc::flock {
    libc::flock { l_type: i16::try_from(kind).unwrap_or_default(), l_whence: 0, l_start, l_len, l_pid: 0 }
}

/// Whether another open file has a lock in this range.
fn is_locked(file: &File, start: i64, length: i64) -> io::Result<bool> {
    let mut found = lock(libc::F_WRLCK, start, length);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut found))?;
    Ok(i32::from(found.l_type) != libc::F_UNLCK)
}
