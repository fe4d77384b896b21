//! Keeps others off the cores on which a process runs. The threads of a core share caches and buffers,
//! through which many processors leak data (Documentation/admin-guide/hw-vuln/core-scheduling.rst).
//!
//! The kernel runs two tasks on one core at a time only if they have the same cookie. All threads and
//! children inherit it, also the workers of KVM, vhost and io_uring. Where such workers are still threads of
//! the kernel, they have the cookie of the host's programs, so they never run beside a guest either.

use std::ffi::c_ulong;

use nix::errno::Errno;

/// With whom a process shares the threads of a core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Only with its own threads and children.
    OwnTasks,
    /// Each core has one thread.
    OneThread,
    /// With all: the kernel has no core scheduling.
    Unsupported,
    /// With all: see [`Scheduler::Loaded`].
    LoadedScheduler,
}

/// Which scheduler the host uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheduler {
    /// The kernel's own.
    BuiltIn,
    /// One of sched_ext. With it, a cookie can hang the whole host, as seen with Linux 7.1
    /// (<https://github.com/sched-ext/scx/issues/3715>).
    Loaded,
}

impl Scheduler {
    /// Reads it from the host's `/sys`, which a launcher does not have.
    pub fn current() -> Self {
        match std::fs::read_to_string("/sys/kernel/sched_ext/state") {
            Ok(state) if state.trim() != "disabled" => Self::Loaded,
            _ => Self::BuiltIn,
        }
    }
}

/// Gives the calling thread a new cookie. It allocates nothing, so a vfork may call it.
///
/// # Errors
/// The kernel has core scheduling, and refuses.
pub fn separate(scheduler: Scheduler) -> Result<Sharing, Errno> {
    if scheduler == Scheduler::Loaded {
        return Ok(Sharing::LoadedScheduler);
    }
    let [create, this_thread, scope, unused] =
        [libc::PR_SCHED_CORE_CREATE, 0, libc::PR_SCHED_CORE_SCOPE_THREAD, 0]
            .map(|number| c_ulong::from(number.cast_unsigned()));
    // SAFETY: this command uses no memory of the process.
    match Errno::result(unsafe { libc::prctl(libc::PR_SCHED_CORE, create, this_thread, scope, unused) }) {
        Ok(_) => Ok(Sharing::OwnTasks),
        Err(Errno::ENODEV) => Ok(Sharing::OneThread),
        Err(Errno::EINVAL) => Ok(Sharing::Unsupported),
        Err(errno) => Err(errno),
    }
}
