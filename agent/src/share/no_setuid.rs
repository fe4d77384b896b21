//! A seccomp filter that refuses the set-uid and set-gid bits. Users of the host reach a share through their
//! own mounts, where such a program would give them the rights of its owner.
//!
//! The filter of virtiofsd forbids all other calls that set a mode.

use std::ffi::c_long;
use std::io;

use super::seccomp::{self, ALLOW, IF_ANY_BIT, is_call, load_argument, refuse, step};

/// The calls that take a mode, each with the number of that argument. `mkdirat` ignores both bits.
const WITH_MODE: [(c_long, u32); 6] = [
    (libc::SYS_open, 2),
    (libc::SYS_openat, 3),
    (libc::SYS_mknodat, 2),
    (libc::SYS_fchmod, 1),
    (libc::SYS_fchmodat, 2),
    (libc::SYS_fchmodat2, 2),
];

/// Installs the filter for this thread and the programs that it executes. It needs `no_new_privs`.
pub fn install() -> io::Result<()> {
    let has_bits = step(IF_ANY_BIT, libc::S_ISUID | libc::S_ISGID, 1);
    let rule = |(call, mode)| [is_call(call, 4), load_argument(mode), has_bits, refuse(libc::EPERM), ALLOW];
    seccomp::install(WITH_MODE.map(rule).as_flattened(), 0).map(drop)
}
