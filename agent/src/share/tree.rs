//! Mounts as descriptors (`open_tree(2)`, `fsmount(2)`). Unless it is attached, such a mount ends with its
//! descriptor.

use std::ffi::{CStr, CString, c_long};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};

/// Constants of include/uapi/linux/mount.h.
const OPEN_TREE_CLONE: i32 = 1;
const MOVE_MOUNT_F_EMPTY_PATH: i32 = 4;
const CLOSE_ON_EXEC: i32 = 1;
const FSCONFIG_SET_STRING: i32 = 1;
const FSCONFIG_CMD_CREATE: i32 = 6;
const ATTR_READ_ONLY: u64 = 1;
const ATTR_NO_SUID_DEV_EXEC: u64 = 2 | 4 | 8;
const ATTR_IDMAP: u64 = 0x10_0000;
/// A call applies to the descriptor itself and to all mounts below it.
const WHOLE: i32 = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;

/// Takes the result of a call that returns a new descriptor.
fn descriptor(answer: c_long) -> io::Result<OwnedFd> {
    let number = i32::try_from(Errno::result(answer)?).map_err(io::Error::other)?;
    // SAFETY: all callers pass a descriptor that the kernel has just created, and that nothing else uses.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Finds a folder or file. It follows no link, because a user or a guest may own a folder on the path.
pub fn open(path: &Path) -> io::Result<OwnedFd> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
    Ok(openat2(AT_FDCWD, path, how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS))?)
}

/// A new mount of an open folder or file, with the mounts below it.
pub fn of(place: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let flags = OPEN_TREE_CLONE | libc::O_CLOEXEC | WHOLE;
    // SAFETY: the kernel reads only the constant string.
    descriptor(unsafe { libc::syscall(libc::SYS_open_tree, place.as_raw_fd(), c"".as_ptr(), flags) })
}

/// A new mount of the ext4 file system on a device. All mounts of one device are the same file system.
pub fn of_ext4(device: &str) -> io::Result<OwnedFd> {
    of_new(c"ext4", &[(c"source", &CString::new(device)?), (c"errors", c"remount-ro")])
}

/// A new mount of a file system of this kind.
pub fn of_new(kind: &CStr, options: &[(&CStr, &CStr)]) -> io::Result<OwnedFd> {
    // SAFETY: the kernel reads only the string, which outlives the call.
    let context = descriptor(unsafe { libc::syscall(libc::SYS_fsopen, kind.as_ptr(), CLOSE_ON_EXEC) })?;
    let configure = |command: i32, words: [Option<&CStr>; 2]| {
        let [key, value] = words.map(|word| word.map_or(std::ptr::null(), CStr::as_ptr));
        // SAFETY: the kernel reads the strings, which outlive the call.
        Errno::result(unsafe {
            libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), command, key, value, 0)
        })
    };
    for (key, value) in options {
        configure(FSCONFIG_SET_STRING, [Some(key), Some(value)])?;
    }
    configure(FSCONFIG_CMD_CREATE, [None, None])?;
    // SAFETY: the call takes only numbers.
    descriptor(unsafe { libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), CLOSE_ON_EXEC, 0) })
}

/// Forbids set-uid programs, devices and execution. With `users`, the ids on the disk are those inside that
/// user namespace.
pub fn restrict(tree: BorrowedFd<'_>, read_only: bool, users: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let set =
        ATTR_NO_SUID_DEV_EXEC | if read_only { ATTR_READ_ONLY } else { 0 } | users.map_or(0, |_| ATTR_IDMAP);
    // `struct mount_attr`: what to set, what to clear, the propagation, and the user namespace.
    let change: [u64; 4] =
        [set, 0, libc::MS_PRIVATE, users.map_or(0, |fd| fd.as_raw_fd().cast_unsigned().into())];
    let (fd, size) = (tree.as_raw_fd(), size_of_val(&change));
    // SAFETY: the kernel reads the constant string and `size` bytes of `change`.
    let answer =
        unsafe { libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), WHOLE, change.as_ptr(), size) };
    Ok(Errno::result(answer).map(drop)?)
}

/// Attaches a mount at a path of this process's namespace.
pub fn attach(tree: BorrowedFd<'_>, path: &str) -> io::Result<()> {
    let (fd, path, flags) = (tree.as_raw_fd(), CString::new(path)?, MOVE_MOUNT_F_EMPTY_PATH);
    // SAFETY: the kernel reads the strings, which outlive the call.
    let answer = unsafe {
        libc::syscall(libc::SYS_move_mount, fd, c"".as_ptr(), libc::AT_FDCWD, path.as_ptr(), flags)
    };
    Ok(Errno::result(answer).map(drop)?)
}
