//! The system calls that the daemon may make. All others fail with `EPERM`.
//!
//! `openat2` is missing because a filter cannot read its mode. The library then uses `openat`.

use std::collections::BTreeMap;
use std::ffi::c_long;

use libc::*;
use seccompiler::SeccompCmpOp::{Eq, MaskedEq, Ne};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};

use crate::options::Options;

#[rustfmt::skip]
const ALWAYS: &[c_long] = &[
    // Contents
    SYS_read, SYS_write, SYS_readv, SYS_writev, SYS_pread64, SYS_pwrite64, SYS_preadv, SYS_pwritev,
    SYS_preadv2, SYS_pwritev2, SYS_lseek, SYS_ftruncate, SYS_fallocate, SYS_copy_file_range, SYS_fsync,
    SYS_fdatasync, SYS_syncfs, SYS_close, SYS_dup, SYS_flock,
    // Names. `mkdirat` ignores the set-uid and set-gid bits.
    SYS_getdents64, SYS_mkdirat, SYS_symlinkat, SYS_linkat, SYS_unlinkat, SYS_renameat2, SYS_readlink,
    SYS_readlinkat, SYS_fchdir, SYS_umask,
    // Attributes
    SYS_stat, SYS_lstat, SYS_fstat, SYS_newfstatat, SYS_statx, SYS_statfs, SYS_fstatfs, SYS_fchownat,
    SYS_utimensat, SYS_getxattr, SYS_fgetxattr, SYS_setxattr, SYS_fsetxattr, SYS_listxattr, SYS_flistxattr,
    SYS_removexattr, SYS_fremovexattr,
    // Changes by others
    SYS_fanotify_init, SYS_fanotify_mark, SYS_name_to_handle_at,
    // The connection and events
    SYS_accept4, SYS_recvmsg, SYS_sendmsg, SYS_shutdown, SYS_epoll_create1, SYS_epoll_ctl, SYS_epoll_wait,
    SYS_epoll_pwait, SYS_poll, SYS_ppoll, SYS_eventfd2, SYS_timerfd_create, SYS_timerfd_settime,
    // Memory, threads and time
    SYS_brk, SYS_mmap, SYS_munmap, SYS_mremap, SYS_mprotect, SYS_madvise, SYS_futex, SYS_sched_yield,
    SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_sigaltstack, SYS_restart_syscall, SYS_exit,
    SYS_exit_group, SYS_nanosleep, SYS_clock_nanosleep, SYS_clock_gettime, SYS_clock_getres, SYS_getrandom,
    SYS_getpid, SYS_gettid, SYS_geteuid, SYS_getegid, SYS_capget,
];
/// Root takes the ids of the guest's user to create a file.
const FOR_ROOT: [c_long; 4] = [SYS_setresuid, SYS_setresgid, SYS_setgroups, SYS_capset];
/// The calls that set a mode, each with the number of that argument.
const WITH_MODE: [(c_long, u8); 5] =
    [(SYS_open, 2), (SYS_openat, 3), (SYS_mknodat, 2), (SYS_fchmod, 1), (SYS_fchmodat, 2)];
/// With these commands of `fcntl`, the daemon could send signals to other processes of its user.
const SET_OWNER: [u32; 2] = [8, 15];

/// Installs the filter and `no_new_privs` for this thread and those that it starts.
pub fn restrict(options: &Options) -> Result<(), seccompiler::Error> {
    seccompiler::apply_filter(&program(options)?)
}

fn program(options: &Options) -> Result<BpfProgram, BackendError> {
    let for_root = FOR_ROOT.iter().filter(|_| options.user.is_none());
    let mut rules: BTreeMap<_, _> = ALWAYS.iter().chain(for_root).map(|call| (*call, Vec::new())).collect();
    // Users of the host reach the folder through their own mounts, where such a program would give them the
    // rights of its owner.
    let forbidden = if options.allows_set_uid { 0 } else { S_ISUID | S_ISGID };
    for (call, mode) in WITH_MODE {
        rules.insert(call, only([(mode, MaskedEq(forbidden.into()), 0)])?);
    }
    let thread = CLONE_THREAD.cast_unsigned();
    rules.insert(SYS_clone, only([(0, MaskedEq(thread.into()), thread)])?);
    rules.insert(SYS_prctl, only([(0, Eq, PR_SET_NAME.cast_unsigned())])?);
    rules.insert(SYS_prlimit64, only([(0, Eq, 0)])?);
    rules.insert(SYS_fcntl, only(SET_OWNER.map(|command| (1, Ne, command)))?);
    let refusal = SeccompAction::Errno(EPERM.cast_unsigned());
    SeccompFilter::new(rules, refusal, SeccompAction::Allow, TargetArch::x86_64)?.try_into()
}

/// A call is allowed only if all these arguments compare so with their values.
fn only<const N: usize>(tests: [(u8, SeccompCmpOp, u32); N]) -> Result<Vec<SeccompRule>, BackendError> {
    let condition = |(argument, comparison, value): (_, _, u32)| {
        SeccompCondition::new(argument, SeccompCmpArgLen::Dword, comparison, value.into())
    };
    Ok(vec![SeccompRule::new(tests.into_iter().map(condition).collect::<Result<_, _>>()?)?])
}
