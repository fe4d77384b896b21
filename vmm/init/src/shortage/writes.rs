//! System calls that wait for the writers of a file system, and that make them wait.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Waits until a program opens or changes a file on the file system of one of the `paths`, which are relative
/// to `top`. The marks are gone afterwards, so they do not slow down further writes.
///
/// # Errors
/// The kernel has no fanotify.
pub fn wait(top: &File, paths: &[&CStr], limit: Duration) -> io::Result<()> {
    // SAFETY: the call takes two integers.
    let group = Errno::result(unsafe { libc::fanotify_init(libc::FAN_CLOEXEC, 0) })?;
    // SAFETY: the descriptor was just created and nothing else owns it.
    let group = unsafe { OwnedFd::from_raw_fd(group) };
    let (flags, events) = (libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM, libc::FAN_MODIFY | libc::FAN_OPEN);
    for path in paths {
        // SAFETY: the path is NUL-terminated and outlives the call.
        let marked =
            unsafe { libc::fanotify_mark(group.as_raw_fd(), flags, events, top.as_raw_fd(), path.as_ptr()) };
        Errno::result(marked)?;
    }
    let limit = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
    let _interrupted = poll(&mut [PollFd::new(group.as_fd(), PollFlags::POLLIN)], limit);
    Ok(())
}

/// Runs `act` while all writes to a file system wait. Does nothing if the file system cannot be frozen.
pub fn hold_during(top: &File, act: impl FnOnce()) {
    const FIFREEZE: u32 = 0xC004_5877;
    const FITHAW: u32 = 0xC004_5878;
    // SAFETY: both requests ignore their argument.
    let succeeds = |request: u32| unsafe { libc::ioctl(top.as_raw_fd(), request.cast_signed(), 0) } == 0;
    if succeeds(FIFREEZE) {
        act();
        // This fails only if a program has thawed the file system.
        succeeds(FITHAW);
    }
}
