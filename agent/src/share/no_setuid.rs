//! A seccomp filter that refuses the set-uid and set-gid bits. Users of the host reach a share through their
//! own mounts, where such a program would give them the rights of its owner.
//!
//! The filter of virtiofsd forbids all other calls that set a mode, and calls of other architectures.

use std::ffi::c_long;
use std::io;

use libc::sock_filter;
use nix::errno::Errno;

/// The calls that take a mode, each with the number of that argument. `mkdirat` ignores both bits.
const WITH_MODE: [(c_long, u32); 6] = [
    (libc::SYS_open, 2),
    (libc::SYS_openat, 3),
    (libc::SYS_mknodat, 2),
    (libc::SYS_fchmod, 1),
    (libc::SYS_fchmodat, 2),
    (libc::SYS_fchmodat2, 2),
];
/// Instructions of classic BPF.
const LOAD: u16 = 0x20;
const IF_EQUAL: u16 = 0x15;
const IF_ANY_BIT: u16 = 0x45;
const RETURN: u16 = 0x06;
/// Offset of the arguments in `struct seccomp_data`. The number of the call comes first.
const ARGUMENTS: u32 = 16;

fn program() -> Vec<sock_filter> {
    let step = |code, k, skip_otherwise| sock_filter { code, jt: 0, jf: skip_otherwise, k };
    let is_call = |call: c_long, length| step(IF_EQUAL, u32::try_from(call).unwrap_or_default(), length);
    let refuse = |errno: i32| step(RETURN, libc::SECCOMP_RET_ERRNO | errno.cast_unsigned(), 0);
    let allow = step(RETURN, libc::SECCOMP_RET_ALLOW, 0);
    // A filter cannot read the mode of `openat2`. Without that call virtiofsd uses `openat`.
    let mut steps = vec![step(LOAD, 0, 0), is_call(libc::SYS_openat2, 1), refuse(libc::ENOSYS)];
    for (call, argument) in WITH_MODE {
        let has_bits = step(IF_ANY_BIT, libc::S_ISUID | libc::S_ISGID, 1);
        steps.extend([
            is_call(call, 4),
            step(LOAD, ARGUMENTS + 8 * argument, 0),
            has_bits,
            refuse(libc::EPERM),
            allow,
        ]);
    }
    steps.push(allow);
    steps
}

/// Installs the filter for this thread and the programs that it executes. It needs `no_new_privs`.
pub fn install() -> io::Result<()> {
    let mut steps = program();
    let len = u16::try_from(steps.len()).map_err(io::Error::other)?;
    let filter = libc::sock_fprog { len, filter: steps.as_mut_ptr() };
    // SAFETY: the kernel reads `filter` and `len` steps, which outlive the call.
    let answer =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const filter) };
    Ok(Errno::result(answer).map(drop)?)
}
