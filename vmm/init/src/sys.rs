//! System calls without a safe wrapper: reaping with any signal number, terminals, and what a child does
//! before it executes its program.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use blixard_vmm_api::guest::WorkloadExit;
use nix::mount::{MsFlags, mount};
use nix::sys::signal::{self, SigHandler, SigSet, Signal};
use nix::unistd::{Gid, Uid};

/// Blocks until a child has ended, but does not reap it.
///
/// # Errors
/// `ECHILD` if there is no child.
pub fn wait_for_any_exit() -> io::Result<()> {
    // SAFETY: all bytes zero is a valid siginfo_t: it is plain data.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: `info` is a live, exclusively borrowed siginfo_t for the duration of the call.
    let result = unsafe { libc::waitid(libc::P_ALL, 0, &raw mut info, libc::WEXITED | libc::WNOWAIT) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Reaps one child that has ended, if there is one. (nix's waitpid loses a child that a real-time signal
/// ended.)
pub fn reap_one() -> Option<(i32, WorkloadExit)> {
    let mut status = 0;
    // SAFETY: `status` is a live, exclusively borrowed c_int for the duration of the call.
    let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
    let low = |number: i32| u8::try_from(number).unwrap_or(u8::MAX);
    match pid {
        1.. if libc::WIFEXITED(status) => Some((pid, WorkloadExit::Code(low(libc::WEXITSTATUS(status))))),
        1.. => Some((pid, WorkloadExit::Signal(low(libc::WTERMSIG(status))))),
        _ => None,
    }
}

/// Sends a signal, as kill(2): a negative `target` is a process group, -1 all processes.
///
/// # Errors
/// There is no such process or no such signal.
pub fn kill(target: i32, signal: i32) -> io::Result<()> {
    // SAFETY: kill takes two integers and touches no memory of ours.
    let result = unsafe { libc::kill(target, signal) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Lets this thread run before all others of ordinary priority. Without the right to do so nothing changes.
pub fn run_first() {
    // SAFETY: setpriority takes three integers; 0 is the calling thread.
    let _not_allowed = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, -20) };
}

/// Sets the size of a terminal in characters.
///
/// # Errors
/// `terminal` is not a terminal.
pub fn set_terminal_size(terminal: BorrowedFd<'_>, columns: u16, rows: u16) -> io::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCSWINSZ reads one winsize, which `size` is, and keeps no pointer to it.
    let result = unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Waits until one of `descriptors` is ready for its events (as in poll(2)) or `limit` has passed. Returns
/// the events that each is ready for; none after an interrupted wait. (nix's poll does not support
/// `POLLRDHUP`.)
pub fn poll(descriptors: &[(BorrowedFd<'_>, i16)], limit: Option<Duration>) -> Vec<i16> {
    let entry = |(fd, events): &(BorrowedFd<'_>, i16)| libc::pollfd {
        fd: fd.as_raw_fd(),
        events: *events,
        revents: 0,
    };
    let mut entries: Vec<_> = descriptors.iter().map(entry).collect();
    // Rounded up: a wait of less than a millisecond would otherwise spin.
    let timeout = limit.map_or(-1, |limit| i32::try_from(limit.as_millis() + 1).unwrap_or(i32::MAX));
    let count = libc::nfds_t::try_from(entries.len()).unwrap_or(0);
    // SAFETY: `entries` is a live, exclusively borrowed array of `count` pollfd for the duration of the call,
    // and its descriptors are borrowed by the caller for as long.
    let _found = unsafe { libc::poll(entries.as_mut_ptr(), count, timeout) };
    entries.into_iter().map(|entry| entry.revents).collect()
}

/// Sets the wall clock to this time since 1970.
///
/// # Errors
/// As clock_settime(2).
pub fn set_clock(time: Duration) -> io::Result<()> {
    let now = libc::timespec {
        tv_sec: time.as_secs().try_into().unwrap_or_default(),
        tv_nsec: time.subsec_nanos().into(),
    };
    // SAFETY: the pointer is to a timespec that outlives the call.
    let result = unsafe { libc::clock_settime(libc::CLOCK_REALTIME, &raw const now) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The clock's largest possible error in microseconds, as the last time service has reported it. It grows by
/// itself when that service is silent.
///
/// # Errors
/// As adjtimex(2).
pub fn clock_error_us() -> io::Result<i64> {
    Ok(adjust_clock(0, 0)?.maxerror)
}

/// Corrects the wall clock by this many microseconds, half a millisecond per second. It replaces what is left
/// of an earlier correction.
///
/// # Errors
/// As adjtimex(2).
pub fn slew_clock(us: i64) -> io::Result<()> {
    adjust_clock(libc::ADJ_OFFSET_SINGLESHOT, us).map(|_| ())
}

fn adjust_clock(modes: libc::c_uint, offset: i64) -> io::Result<libc::timex> {
    // SAFETY: all bytes zero is a valid timex: it is plain data.
    let mut clock: libc::timex = unsafe { std::mem::zeroed() };
    (clock.modes, clock.offset) = (modes, offset);
    // SAFETY: `clock` is a live, exclusively borrowed timex for the duration of the call.
    if unsafe { libc::adjtimex(&raw mut clock) } < 0 { Err(io::Error::last_os_error()) } else { Ok(clock) }
}

/// Adds random bytes to the kernel's pool (`RNDADDENTROPY`) and makes it use them at once (`RNDRESEEDCRNG`).
///
/// # Errors
/// `random` is not the kernel's random device.
pub fn reseed(random: BorrowedFd<'_>, seed: &[u8; 32]) -> io::Result<()> {
    const RNDADDENTROPY: libc::c_int = 0x4008_5203;
    const RNDRESEEDCRNG: libc::c_int = 0x5207;
    /// `struct rand_pool_info`: bits, bytes, the bytes.
    #[repr(C)]
    struct Pool {
        bits: i32,
        bytes: i32,
        seed: [u8; 32],
    }
    let pool = Pool { bits: 256, bytes: 32, seed: *seed };
    // SAFETY: RNDADDENTROPY reads the two numbers, and as many bytes as the second one says. `pool` has them.
    if unsafe { libc::ioctl(random.as_raw_fd(), RNDADDENTROPY, &raw const pool) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: RNDRESEEDCRNG has no argument.
    let result = unsafe { libc::ioctl(random.as_raw_fd(), RNDRESEEDCRNG) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Lets a mounted ext4 file system grow to this number of blocks (`EXT4_IOC_RESIZE_FS`).
///
/// # Errors
/// The kernel cannot enlarge it.
pub fn resize_ext4(top: BorrowedFd<'_>, blocks: u64) -> io::Result<()> {
    const EXT4_IOC_RESIZE_FS: libc::c_int = 0x4008_6610;
    // SAFETY: the kernel reads one u64, which outlives the call.
    let result = unsafe { libc::ioctl(top.as_raw_fd(), EXT4_IOC_RESIZE_FS, &raw const blocks) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Writes the changes in the journal of a mounted ext4 file system to their places (`EXT4_IOC_CHECKPOINT`).
/// Writers wait only during the call, and a frozen file system stays frozen.
///
/// # Errors
/// The kernel is older than 5.14, there is no journal, or the disk fails.
pub fn checkpoint_ext4(top: BorrowedFd<'_>) -> io::Result<()> {
    const EXT4_IOC_CHECKPOINT: libc::c_int = 0x4004_662b;
    let flags = 0_u32;
    // SAFETY: the kernel reads one u32, which outlives the call.
    let result = unsafe { libc::ioctl(top.as_raw_fd(), EXT4_IOC_CHECKPOINT, &raw const flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// How many bytes can be read from a pipe now.
///
/// # Errors
/// `pipe` is not a pipe.
pub fn readable_bytes(pipe: BorrowedFd<'_>) -> io::Result<usize> {
    let mut count: libc::c_int = 0;
    // SAFETY: FIONREAD writes one int, which `count` is, exclusively borrowed for the duration of the call.
    let result = unsafe { libc::ioctl(pipe.as_raw_fd(), libc::FIONREAD, &raw mut count) };
    if result == 0 { Ok(usize::try_from(count).unwrap_or(0)) } else { Err(io::Error::last_os_error()) }
}

/// Accepts the next connection of a listening socket.
///
/// # Errors
/// As accept4(2).
pub fn accept(listener: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let (none, flags) = (std::ptr::null_mut(), libc::SOCK_CLOEXEC);
    // SAFETY: null pointers for address and length are allowed: the peer's address is not asked for.
    let descriptor = unsafe { libc::accept4(listener.as_raw_fd(), none, std::ptr::null_mut(), flags) };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: accept4 has just made this descriptor for us; nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

/// Makes the child of `command` mount the `/proc` of its own PID namespace. The parent cannot do that,
/// because it is in another one.
pub fn mount_own_proc(command: &mut Command) {
    let steps = || {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some(c"proc"), c"/proc", Some(c"proc"), flags, None::<&CStr>)?;
        Ok(())
    };
    // SAFETY: between fork and exec the closure makes one system call, mount, with constant strings: it takes
    // no lock and allocates nothing.
    unsafe { command.pre_exec(steps) };
}

/// Makes the child of `command` the leader of a new session, with its standard input as controlling terminal
/// if `terminal` is set, and then switches it from root to this user. No signal is blocked, and all get their
/// default action: an ignored signal would stay ignored over fork and exec, and Ctrl-C would do nothing.
pub fn begin_session_as(command: &mut Command, terminal: bool, (uid, gid, groups): (Uid, Gid, Vec<Gid>)) {
    let steps = move || {
        nix::unistd::setsid()?;
        for signal in Signal::iterator().filter(|s| !matches!(s, Signal::SIGKILL | Signal::SIGSTOP)) {
            // SAFETY: the default action runs no code of this process.
            unsafe { signal::signal(signal, SigHandler::SigDfl) }?;
        }
        SigSet::empty().thread_set_mask()?;
        if terminal {
            // SAFETY: TIOCSCTTY takes an integer argument; descriptor 0 is the child's standard input.
            let result = unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) };
            if result != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        // An ordinary user (in tests) cannot set groups, and has no privileges to drop.
        if nix::unistd::geteuid().is_root() {
            nix::unistd::setgroups(&groups)?;
            nix::unistd::setgid(gid)?;
            nix::unistd::setuid(uid)?;
        }
        Ok(())
    };
    // SAFETY: between fork and exec the closure makes system calls only (setsid, sigaction, sigprocmask,
    // ioctl, geteuid, setgroups, setgid, setuid): it takes no lock and allocates nothing.
    // `groups` was allocated before the fork and is only read.
    unsafe { command.pre_exec(steps) };
}
