//! Locks of open file descriptions on the host. They conflict with the `fcntl` locks of its programs.

use std::fs::File;
use std::io;

use nix::fcntl::{FcntlArg, fcntl};

use super::ranges::{END, Lock};

pub fn kind(is_exclusive: bool) -> i32 {
    if is_exclusive { libc::F_WRLCK } else { libc::F_RDLCK }
}

fn describe(kind: i32, first: u64, last: u64) -> libc::flock {
    let (l_type, l_start) = (i16::try_from(kind).unwrap_or_default(), first.cast_signed());
    let l_len = if last == END { 0 } else { (last - first + 1).cast_signed() };
    libc::flock { l_type, l_whence: 0, l_start, l_len, l_pid: 0 }
}

/// Fails with `EAGAIN` instead of waiting.
pub fn set(file: &File, kind: i32, first: u64, last: u64) -> io::Result<()> {
    Ok(fcntl(file, FcntlArg::F_OFD_SETLK(&describe(kind, first, last))).map(drop)?)
}

/// A lock of another description that excludes this one. Its process means nothing to the guest.
pub fn conflict(file: &File, kind: i32, first: u64, last: u64) -> io::Result<Option<Lock>> {
    let mut found = describe(kind, first, last);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut found))?;
    let (kind, first) = (i32::from(found.l_type), found.l_start.cast_unsigned());
    let last = if found.l_len == 0 { END } else { first + found.l_len.cast_unsigned() - 1 };
    let is_exclusive = kind == libc::F_WRLCK;
    Ok((kind != libc::F_UNLCK).then_some(Lock { owner: 0, handle: 0, process: 0, first, last, is_exclusive }))
}
