//! Limits what a process and its threads may ask of the kernel: seccomp filters and Landlock, in two phases.
//!
//! ```text
//!   process start
//!     │ enter()                                    before there are threads
//!     ▼
//!   set-up: no path or socket can be opened, no program executed; uses descriptors of the configuration
//!     │ enter_io(), enter_vcpu()                   each thread for itself
//!     ▼
//!   run: only few kinds of new descriptors, such as event counters
//! ```
//!
//! Filters add up: a call must pass those of both phases. A call that is not in the tables of [`filters`] is
//! refused, and the process ends with its number as the reason ([`forbidden`]).

pub mod filters;
pub mod forbidden;

mod bpf;
mod landlock;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use libc::sock_filter;

use bpf::Assembler;
use filters::{IO, PASSTHROUGH_SETUP, PASSTHROUGH_VCPU, SETUP, VCPU};

/// Why the sandbox cannot be entered.
#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    /// The process cannot set `no_new_privs`.
    #[error("cannot set no_new_privs")]
    Privileges(#[source] io::Error),
    /// The handler of refused calls cannot be installed.
    #[error("cannot install the handler of SIGSYS")]
    Handler(#[source] io::Error),
    /// The kernel has Landlock, but refuses.
    #[error("cannot apply Landlock")]
    Landlock(#[source] io::Error),
    /// The kernel refuses a filter.
    #[error("cannot apply the seccomp filter of {phase}")]
    Apply {
        /// Phase or kind of thread.
        phase: &'static str,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

macro_rules! program {
    ($name:ident, $tables:expr) => {
        static $name: &[sock_filter] = {
            const ASSEMBLED: Assembler = Assembler::compile($tables);
            const CUT: [sock_filter; ASSEMBLED.length()] = ASSEMBLED.cut();
            &CUT
        };
    };
}

// KVM_RUN is the first row of `VCPU`, so programs that allow it compare it before all other ioctls.
program!(PROGRAM_SETUP, &[VCPU, IO, SETUP]);
program!(PROGRAM_IO, &[IO]);
program!(PROGRAM_VCPU, &[VCPU]);
program!(PROGRAM_PASSTHROUGH_SETUP, &[VCPU, PASSTHROUGH_VCPU, IO, SETUP, PASSTHROUGH_SETUP]);
program!(PROGRAM_PASSTHROUGH_VCPU, &[VCPU, PASSTHROUGH_VCPU]);

/// The filters of this process allow the calls of VFIO.
static PASSTHROUGH: AtomicBool = AtomicBool::new(false);

/// Makes the filters allow the calls for devices of the host. It has no use after [`enter`].
pub fn allow_passthrough() {
    PASSTHROUGH.store(true, Ordering::Relaxed);
}

/// Whether [`allow_passthrough`] was called.
pub fn allows_passthrough() -> bool {
    PASSTHROUGH.load(Ordering::Relaxed)
}

/// Version of Landlock's interface that restricts this process; 0 if none does.
static LANDLOCK: AtomicU32 = AtomicU32::new(0);

/// Enters the first phase: from now on, nothing can be opened or executed. Must be called before there are
/// threads. With `log_only`, the kernel logs forbidden calls but makes them.
///
/// # Errors
/// The kernel refuses.
pub fn enter(log_only: bool) -> Result<(), SandboxError> {
    // SAFETY: no pointers are involved.
    if unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) } != 0 {
        return Err(SandboxError::Privileges(io::Error::last_os_error()));
    }
    let version = landlock::deny_all().map_err(SandboxError::Landlock)?;
    LANDLOCK.store(version.unwrap_or(0), Ordering::Relaxed);
    forbidden::catch().map_err(SandboxError::Handler)?;
    apply("set-up", if allows_passthrough() { PROGRAM_PASSTHROUGH_SETUP } else { PROGRAM_SETUP }, log_only)
}

/// Version of Landlock's interface that restricts this process; `None` if the kernel has none.
pub fn landlock_version() -> Option<u32> {
    Some(LANDLOCK.load(Ordering::Relaxed)).filter(|version| *version > 0)
}

/// Applies the filter of the I/O thread to the calling thread.
///
/// # Errors
/// The kernel refuses, for instance because [`enter`] was not called before.
pub fn enter_io(log_only: bool) -> Result<(), SandboxError> {
    apply("the I/O thread", PROGRAM_IO, log_only)
}

/// Applies the filter of a vCPU to the calling thread.
///
/// # Errors
/// The kernel refuses, for instance because [`enter`] was not called before.
pub fn enter_vcpu(log_only: bool) -> Result<(), SandboxError> {
    apply(
        "a vCPU thread",
        if allows_passthrough() { PROGRAM_PASSTHROUGH_VCPU } else { PROGRAM_VCPU },
        log_only,
    )
}

fn apply(phase: &'static str, program: &[sock_filter], log_only: bool) -> Result<(), SandboxError> {
    /// `SECCOMP_SET_MODE_FILTER`.
    const SET_FILTER: libc::c_ulong = 1;
    let mut changed;
    let mut code = program;
    if log_only {
        changed = program.to_vec();
        changed.iter_mut().filter(|i| i.k == bpf::TRAP && i.code == bpf::RETURN).for_each(|i| i.k = bpf::LOG);
        code = &changed;
    }
    let len = u16::try_from(code.len()).unwrap_or(0);
    let program = libc::sock_fprog { len, filter: code.as_ptr().cast_mut() };
    // SAFETY: the structure and the instructions outlive the call, which only reads them.
    match unsafe { libc::syscall(libc::SYS_seccomp, SET_FILTER, 0 as libc::c_ulong, &raw const program) } {
        0 => Ok(()),
        _ => Err(SandboxError::Apply { phase, source: io::Error::last_os_error() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_system_call_with_several_rows_has_conditions_in_each() {
        for table in [SETUP, IO, VCPU] {
            for row in table {
                let same: Vec<_> = table.iter().filter(|other| other.call == row.call).collect();
                assert!(same.len() == 1 || same.iter().all(|r| !r.only.is_empty()), "call {}", row.call);
            }
        }
    }
}
