//! Small wrappers around system calls and instructions.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// A file in memory with this content.
pub fn memory_file(content: &[u8]) -> io::Result<File> {
    let file = blixard_vmm::memfd(c"lab", 0)?;
    file.write_all_at(content, 0)?;
    Ok(file)
}

/// Reads a whole file without moving its position, which other processes may share.
pub fn content(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Waits until one of the descriptors is readable. Returns for each whether it is.
pub fn wait(descriptors: &[BorrowedFd<'_>], limit: PollTimeout) -> io::Result<Vec<bool>> {
    let mut set: Vec<_> = descriptors.iter().map(|fd| PollFd::new(*fd, PollFlags::POLLIN)).collect();
    loop {
        match poll(&mut set, limit) {
            Ok(_) => return Ok(set.iter().map(|fd| fd.any().unwrap_or(true)).collect()),
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Gives the descriptors the numbers from 0 on, for the program that this process executes next.
///
/// # Safety
/// Nothing else in the process owns a descriptor with one of these numbers.
pub unsafe fn renumber(descriptors: Vec<OwnedFd>) -> io::Result<()> {
    let count = i32::try_from(descriptors.len()).map_err(io::Error::other)?;
    let above = descriptors.into_iter().map(|fd| rustix::io::fcntl_dupfd_cloexec(fd, count));
    for (number, fd) in (0..).zip(above.collect::<Result<Vec<_>, _>>()?) {
        // SAFETY: the caller promises that nothing owns `number`.
        Errno::result(unsafe { nix::libc::dup2(fd.as_raw_fd(), number) })?;
    }
    Ok(())
}

/// Measures the frequency of the time stamp counter in kHz.
pub fn tsc_khz() -> u128 {
    // SAFETY: every x86-64 processor has this instruction, and it touches no memory.
    let ticks = || unsafe { std::arch::x86_64::_rdtsc() };
    let read = || {
        let (before, now) = (ticks(), Instant::now());
        (ticks().wrapping_sub(before), before, now)
    };
    // The scheduler has not interrupted the fastest of several readings.
    let best = || (0..16).fold(read(), |best, _| best.min(read()));
    let (_, first, begin) = best();
    std::thread::sleep(Duration::from_millis(10));
    let (_, last, end) = best();
    u128::from(last.wrapping_sub(first)) * 1_000_000 / (end - begin).as_nanos().max(1)
}
