//! The guard: freezes VMs that may run elsewhere when the lease ends, even if the agent is dead or stopped.
//!
//! It is a separate process (`blixard-agent guard`, with a unit of its own), because its only purpose is to
//! run when the agent does not. It owns nothing and receives no messages: it reads what agent and node write
//! into their run folders. These files are in memory, and so is this whole program, so it never waits for a
//! disk.
//!
//! * `RUN/lease.json`: the end of the lease. The guard sleeps until then and looks again, so a lease that is
//!   renewed costs one wake-up per length of a lease. While there is no lease, or nothing is left to freeze,
//!   the guard waits for this file to change.
//! * the node's own file (`--node-lease`): the end of the lease while the agent is dead and misses renewals.
//!   VMs then keep running for as long as the cluster does not start them elsewhere.
//! * `RUN/terms.json`: the VMs that keep running ([`Terms`]). All others are frozen, even those that are no
//!   longer planned: an agent that died before it ended such a VM has not reported that it is gone.
//! * `CGROUP/vm-VMID`: the VMs that exist.
//!
//! The guard never thaws a VM whose lease has ended. The agent does, once it has a lease again, after asking
//! the kernel what is frozen.
//! The agent replaces the lease, and the guard acts on it, only while holding `RUN/lease.lock`. So no VM is
//! frozen while its lease is being renewed. An agent that was stopped while it held this lock delays the
//! guard by [`lease_lock::TIME_MAX`] at most.
//!
//! Failures: if the terms cannot be read, all VMs are frozen, because a frozen VM is better than one that
//! runs twice. A VM that cannot be frozen is tried again every 250 ms.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_vmm_api::VmId;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::timerfd::{ClockId, TimerFd, TimerFlags};

use crate::cgroup::{CgroupError, CgroupTree};
use crate::config::Config;
use crate::error::sentence;
use crate::lease_file::{self, Lease};
use crate::lease_lock::{self, LockError};
use crate::system::{self, sleep_until};
use crate::terms::Terms;

/// Name of the file in the run folder that a guard keeps locked while it runs.
const ALIVE: &str = "guard.lock";
/// Pause before another attempt to freeze a VM.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Why the guard cannot run.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// A file in the run folder cannot be opened or locked.
    #[error("cannot open or lock {path}")]
    Open {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The lock of the lease cannot be opened or taken.
    #[error(transparent)]
    Lock(LockError),
    /// Another guard is already running.
    #[error("another guard is already watching {run}")]
    Another {
        /// The run folder.
        run: PathBuf,
    },
    /// The lease cannot be watched.
    #[error("cannot watch the lease in {run}")]
    Watch {
        /// The run folder.
        run: PathBuf,
        /// The kernel's error.
        #[source]
        source: Errno,
    },
    /// It cannot wait for the end of a lease.
    #[error("cannot wait for the end of a lease")]
    Timer(#[source] Errno),
}

fn open(path: PathBuf) -> Result<File, GuardError> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
    file.map_err(|source| GuardError::Open { path, source })
}

/// Whether a guard is running.
///
/// # Errors
/// The lock file cannot be opened or locked.
pub fn is_running(run: &Path) -> io::Result<bool> {
    let file = match File::open(run.join(ALIVE)) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Ok(_) => Ok(false),
        Err((_, Errno::EWOULDBLOCK)) => Ok(true),
        Err((_, errno)) => Err(errno.into()),
    }
}

/// What a guard waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitFor {
    /// The end of the lease as far as it is known, in milliseconds of CLOCK_BOOTTIME.
    LeaseEnd(u64),
    /// A change of the lease.
    LeaseChange,
    /// Another attempt, because a VM could not be frozen.
    Retry,
}

/// Watches the lease of one host.
#[derive(Debug)]
pub struct Guard {
    run: PathBuf,
    node_lease: PathBuf,
    boot: String,
    tree: CgroupTree,
    /// The last lease after whose end everything was frozen.
    done: Option<Lease>,
    /// The last check has failed to freeze a VM.
    is_retry: bool,
    _alive: Flock<File>,
}

impl Guard {
    /// Creates the guard of a host from its configuration, the cgroups of its VMs, and its boot id.
    ///
    /// # Errors
    /// See [`GuardError`].
    pub fn new(config: &Config, tree: CgroupTree, boot: String) -> Result<Self, GuardError> {
        let run = config.run.clone();
        let path = run.join(ALIVE);
        let locked = Flock::lock(open(path.clone())?, FlockArg::LockExclusiveNonblock);
        let alive = locked.map_err(|(_, errno)| match errno {
            Errno::EWOULDBLOCK => GuardError::Another { run: run.clone() },
            errno => GuardError::Open { path, source: errno.into() },
        })?;
        let node_lease = config.node_lease.clone();
        Ok(Self { run, node_lease, boot, tree, done: None, is_retry: false, _alive: alive })
    }

    /// Checks the lease once, and freezes the VMs that must not run.
    ///
    /// # Errors
    /// The lock cannot be opened.
    pub fn check(&mut self) -> Result<WaitFor, GuardError> {
        let next = self.check_lease()?;
        self.is_retry = next == WaitFor::Retry;
        Ok(next)
    }

    fn check_lease(&mut self) -> Result<WaitFor, GuardError> {
        let held = lease_lock::take_in_time(&self.run).map_err(GuardError::Lock)?;
        // An agent or an earlier guard may have died before it let the other VMs continue.
        if self.tree.is_root_frozen() {
            let (_, failed) = self.freeze(&Terms::read(&self.run).unwrap_or_default());
            if !failed.is_empty() {
                drop(held);
                log_failures(&failed);
                return Ok(WaitFor::Retry);
            }
        }
        let Some(lease) = lease_file::current(&self.run, &self.boot) else {
            return Ok(WaitFor::LeaseChange);
        };
        if system::boottime_ms() < lease.until_ms {
            return Ok(WaitFor::LeaseEnd(lease.until_ms));
        }
        let terms = Terms::read(&self.run);
        let unread = terms.as_ref().err().map(ToString::to_string);
        let terms = terms.unwrap_or_default();
        let lease = lease_file::extended(lease, &self.node_lease, terms.generation);
        if system::boottime_ms() < lease.until_ms {
            return Ok(WaitFor::LeaseEnd(lease.until_ms));
        }
        if self.done.as_ref() == Some(&lease) {
            return Ok(WaitFor::LeaseChange);
        }
        let (frozen, failed) = self.freeze(&terms);
        let waited_in_vain = held.is_none();
        drop(held);
        // Logged last, because writing to the log may block on a disk.
        if let Some(error) = unread {
            tracing::error!(error, "cannot read which VMs keep running: freezing all");
        }
        if waited_in_vain {
            tracing::warn!("the lease was locked for too long: froze VMs without the lock");
        }
        log_failures(&failed);
        for vm in &frozen {
            match self.tree.wait_until_frozen(*vm, true) {
                Ok(()) => tracing::warn!(%vm, "lease: VM frozen"),
                Err(error) => tracing::warn!(%vm, error = sentence(&error), "the VM may not be frozen"),
            }
        }
        if !failed.is_empty() {
            return Ok(WaitFor::Retry);
        }
        self.done = Some(lease);
        Ok(WaitFor::LeaseChange)
    }

    /// Tells the kernel to freeze VMs. Returns these VMs, and what failed.
    fn freeze(&self, terms: &Terms) -> (Vec<VmId>, Vec<CgroupError>) {
        let there = match self.tree.list() {
            Ok(there) => there,
            // No agent has run here since the host booted.
            Err(CgroupError::File { source, .. }) if is_gone(&source) => return (Vec::new(), Vec::new()),
            Err(error) => return (Vec::new(), vec![error]),
        };
        let due: Vec<VmId> = there.into_iter().filter(|vm| !terms.run_on.contains(vm)).collect();
        let (mut frozen, mut failed) = (Vec::new(), Vec::new());
        // After a failure, the VMs that keep running must not pause again for each attempt.
        let count = if self.is_retry { 0 } else { due.len() };
        let released = self.tree.freeze_at_once(count, || {
            for vm in due {
                match self.tree.freeze(vm, true) {
                    Ok(()) => frozen.push(vm),
                    // The VM has ended meanwhile.
                    Err(CgroupError::File { source, .. }) if is_gone(&source) => {}
                    Err(error) => failed.push(error),
                }
            }
        });
        failed.extend(released.and_then(|()| self.tree.thaw_root()).err());
        (frozen, failed)
    }

    /// Checks the lease and waits for the next event, forever. Calls `ready` once no change can be missed.
    ///
    /// # Errors
    /// See [`GuardError`].
    pub fn run(mut self, ready: impl FnOnce()) -> Result<!, GuardError> {
        // Keep the program in memory: a disk that hangs later must not stop the guard.
        if let Err(errno) = mlockall(MlockAllFlags::MCL_CURRENT) {
            tracing::warn!(%errno, "cannot lock the program in memory: a disk that hangs may stop the guard from freezing VMs");
        }
        let unwatched = |source| GuardError::Watch { run: self.run.clone(), source };
        let changes = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).map_err(unwatched)?;
        // The lease is replaced by a rename, and removed when leases are no longer used.
        changes
            .add_watch(&self.run, AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE)
            .map_err(unwatched)?;
        let timer =
            TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC).map_err(GuardError::Timer)?;
        let mut ready = Some(ready);
        loop {
            // Read old events before checking the lease, so that a later change is noticed.
            match changes.read_events() {
                Ok(_) | Err(Errno::EAGAIN | Errno::EINTR) => {}
                Err(source) => return Err(GuardError::Watch { run: self.run, source }),
            }
            let next = self.check()?;
            if let Some(ready) = ready.take() {
                ready();
            }
            match next {
                WaitFor::LeaseChange => {
                    let mut changed = [PollFd::new(changes.as_fd(), PollFlags::POLLIN)];
                    // No file tells of an agent that dies with the root frozen.
                    let limit =
                        if self.done.is_some() { PollTimeout::from(1000_u16) } else { PollTimeout::NONE };
                    match poll(&mut changed, limit) {
                        Ok(_) | Err(Errno::EINTR) => {}
                        Err(source) => return Err(GuardError::Watch { run: self.run, source }),
                    }
                }
                WaitFor::LeaseEnd(until_ms) => sleep_until(&timer, until_ms).map_err(GuardError::Timer)?,
                WaitFor::Retry => std::thread::sleep(RETRY_PAUSE),
            }
        }
    }
}

fn log_failures(failed: &[CgroupError]) {
    for error in failed {
        tracing::error!(error = sentence(error), "cannot freeze VMs");
    }
}

/// Whether the error means that the cgroup has been removed.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ENODEV)
}

#[cfg(test)]
#[path = "guard_test.rs"]
mod tests;
