//! VMM processes, identified by pidfd. Unlike a process id, it never refers to another process.

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};

use crate::record::ProcessId;

/// When a process was started, in clock ticks since boot (`proc_pid_stat(5)`, field 22); `None` if it has
/// ended.
pub fn started(pid: i32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program's name may contain spaces and parentheses, so count the fields from its end.
    let (_, rest) = text.rsplit_once(')')?;
    rest.split_ascii_whitespace().nth(19)?.parse().ok()
}

/// The anonymous memory of a process in bytes (`RssAnon` in `proc_pid_status(5)`).
pub fn anonymous_bytes(pid: i32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next())?;
    kib.parse::<u64>().ok()?.checked_mul(1024)
}

/// The longest total time that one thread of a process has waited for a processor; zero if it is unknown. It
/// is the second field of `schedstat` (`Documentation/scheduler/sched-stats.rst`).
pub fn run_delay(pid: i32) -> Duration {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let delays = threads.filter_map(|thread| {
        fs::read_to_string(thread.path().join("schedstat")).ok()?.split_whitespace().nth(1)?.parse().ok()
    });
    Duration::from_nanos(delays.max().unwrap_or(0))
}

/// Opens a pidfd of a running process.
///
/// # Errors
/// An I/O error; `ESRCH` if there is no such process.
pub fn open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open takes two numbers and touches no memory of ours.
    let number = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    let number = i32::try_from(Errno::result(number)?).map_err(io::Error::other)?;
    // SAFETY: the kernel has just created this descriptor for us, and nothing else uses it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Opens a recorded process; `None` if it has ended, even if another process has its number now.
pub fn open_recorded(recorded: ProcessId) -> Option<OwnedFd> {
    let fd = open(recorded.pid).ok()?;
    // Compare after opening: if the start time matches now, the descriptor refers to the recorded process.
    (started(recorded.pid) == Some(recorded.started) && !has_ended(&fd)).then_some(fd)
}

/// Sends SIGKILL.
///
/// # Errors
/// An I/O error. A process that has ended is not an error.
pub fn kill(process: &impl AsFd) -> io::Result<()> {
    signal(process, libc::SIGKILL)
}

fn signal(process: &impl AsFd, number: libc::c_int) -> io::Result<()> {
    let fd = process.as_fd().as_raw_fd();
    let none = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: the descriptor is open while it is borrowed; a null siginfo means the same as kill(2).
    let answer = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, fd, number, none, 0) };
    match Errno::result(answer) {
        Ok(_) | Err(Errno::ESRCH) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Sends SIGSTOP if `stop` is true, else SIGCONT.
///
/// # Errors
/// An I/O error. A process that has ended is not an error.
pub fn set_stopped(process: &impl AsFd, stop: bool) -> io::Result<()> {
    signal(process, if stop { libc::SIGSTOP } else { libc::SIGCONT })
}

/// How large a file the process may write, in bytes. Unlike `prlimit`, this needs no capability.
///
/// # Errors
/// An I/O error.
pub fn file_bytes_max(pid: i32) -> io::Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/limits"))?;
    match text.lines().find_map(|line| line.strip_prefix("Max file size")?.split_whitespace().next()) {
        Some("unlimited") => Ok(u64::MAX),
        bytes => bytes.unwrap_or_default().parse().map_err(io::Error::other),
    }
}

/// Lets the process write files of this size. A higher limit stays, because another of its files may need it.
///
/// # Errors
/// An I/O error. Raising the limit needs `CAP_SYS_RESOURCE`.
pub fn allow_file_bytes(pid: i32, bytes: u64) -> io::Result<()> {
    // Two volumes of one VM may grow at the same time.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _alone = ignore_poison(ONE_AT_A_TIME.lock());
    if file_bytes_max(pid)? < bytes { limit_file_bytes(pid, bytes) } else { Ok(()) }
}

/// Sets how large a file the process may write, in bytes (`RLIMIT_FSIZE`). For a process of another user this
/// needs `CAP_SYS_RESOURCE`.
///
/// # Errors
/// An I/O error.
pub fn limit_file_bytes(pid: i32, most: u64) -> io::Result<()> {
    let limit = libc::rlimit64 { rlim_cur: most, rlim_max: most };
    // SAFETY: the kernel reads one `rlimit64`, which outlives the call, and writes nothing to a null pointer.
    let answer = unsafe { libc::prlimit64(pid, libc::RLIMIT_FSIZE, &raw const limit, std::ptr::null_mut()) };
    Errno::result(answer)?;
    Ok(())
}

/// True when the process has ended.
pub fn has_ended(process: &impl AsFd) -> bool {
    let mut fds = [PollFd::new(process.as_fd(), PollFlags::POLLIN)];
    matches!(poll(&mut fds, PollTimeout::ZERO), Ok(n) if n > 0)
}

/// Reaps a child process and describes how it ended, for people. Returns `None` if it is not a child of this
/// agent: then init has reaped it, and its exit status is lost.
pub fn outcome(process: &impl AsFd) -> Option<String> {
    match waitid(Id::PIDFd(process.as_fd()), WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG) {
        Ok(WaitStatus::Exited(_, code)) => Some(format!("exit code {code}")),
        Ok(WaitStatus::Signaled(_, signal, _)) => Some(format!("signal {signal}")),
        _ => None,
    }
}

/// Waits without limit until a child process has ended, and reaps it.
///
/// # Errors
/// It is not a child of this agent.
pub fn reap(process: &impl AsFd) -> io::Result<()> {
    loop {
        match waitid(Id::PIDFd(process.as_fd()), WaitPidFlag::WEXITED) {
            Err(Errno::EINTR) => {}
            other => return Ok(other.map(drop)?),
        }
    }
}

/// Waits until the process has ended. Returns false if it has not by `deadline`.
pub fn wait_until(process: &impl AsFd, deadline: Instant) -> bool {
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let ms = u16::try_from(left.as_millis()).unwrap_or(u16::MAX);
        let mut fds = [PollFd::new(process.as_fd(), PollFlags::POLLIN)];
        match poll(&mut fds, PollTimeout::from(ms)) {
            Ok(0) if left.is_zero() => return false,
            Ok(0) | Err(Errno::EINTR) => {}
            Ok(_) => return true,
            Err(_) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn a_process_that_shares_its_processor_with_three_others_waits_most_of_the_time() {
        let mut one = CpuSet::new();
        one.set(sched_getcpu().unwrap()).unwrap();
        let begin = Instant::now();
        let busy = [(); 4].map(|()| Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap());
        let pids = busy.each_ref().map(|child| i32::try_from(child.id()).unwrap());
        let are_pinned = pids.iter().all(|pid| sched_setaffinity(Pid::from_raw(*pid), &one).is_ok());
        let waits = (0..300).any(|_| {
            std::thread::sleep(Duration::from_millis(100));
            (0.5..1.0).contains(&run_delay(pids[0]).div_duration_f64(begin.elapsed()))
        });
        for mut child in busy {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        assert!(are_pinned && waits);
        assert_eq!(run_delay(pids[0]), Duration::ZERO);
    }
}
