//! Builds and installs the seccomp filters that a daemon inherits. The filter of virtiofsd forbids the calls
//! of other architectures.

use std::ffi::{c_long, c_ulong};
use std::io;

use libc::sock_filter;
use nix::errno::Errno;

/// Instructions of classic BPF.
pub const AND: u16 = 0x54;
pub const IF_EQUAL: u16 = 0x15;
pub const IF_ANY_BIT: u16 = 0x45;
pub const RETURN: u16 = 0x06;
const LOAD: u16 = 0x20;
/// Offset of the arguments in `struct seccomp_data`. The number of the call comes first.
const ARGUMENTS: u32 = 16;

pub const ALLOW: sock_filter = step(RETURN, libc::SECCOMP_RET_ALLOW, 0);

pub const fn step(code: u16, k: u32, skip_otherwise: u8) -> sock_filter {
    sock_filter { code, jt: 0, jf: skip_otherwise, k }
}

pub fn is_call(call: c_long, skip_otherwise: u8) -> sock_filter {
    step(IF_EQUAL, u32::try_from(call).unwrap_or_default(), skip_otherwise)
}

pub fn load_argument(number: u32) -> sock_filter {
    step(LOAD, ARGUMENTS + 8 * number, 0)
}

pub fn refuse(errno: i32) -> sock_filter {
    step(RETURN, libc::SECCOMP_RET_ERRNO | errno.cast_unsigned(), 0)
}

/// Installs a filter for this thread and the programs that it executes. The `rules` begin with the number of
/// the call, and what passes them is allowed. It needs `no_new_privs`.
pub fn install(rules: &[sock_filter], flags: c_ulong) -> io::Result<c_long> {
    // A filter cannot read flags and mode of `openat2`. Without that call virtiofsd uses `openat`.
    let first = [step(LOAD, 0, 0), is_call(libc::SYS_openat2, 1), refuse(libc::ENOSYS)];
    let mut steps = [&first, rules, &[ALLOW]].concat();
    let len = u16::try_from(steps.len()).map_err(io::Error::other)?;
    let filter = libc::sock_fprog { len, filter: steps.as_mut_ptr() };
    // SAFETY: the kernel reads `filter` and `len` steps, which outlive the call.
    let answer =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const filter) };
    Ok(Errno::result(answer)?)
}
