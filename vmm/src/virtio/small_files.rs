//! For tests: a small file system that can be filled up. The tests of whole VMs include this file too.

use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

/// Commands of fsconfig(2): set a parameter, create the file system.
const SET: libc::c_uint = 1;
const CREATE: libc::c_uint = 6;

/// A file system in memory that is mounted nowhere, so that no other process sees it.
pub struct SmallFiles(OwnedFd);

impl SmallFiles {
    /// Creates one with room for this many bytes. Returns `None` if the test is left out.
    pub fn new(bytes: u32) -> Option<Self> {
        let (kind, key, size) = (c"tmpfs", c"size", CString::new(bytes.to_string()).unwrap());
        let null = std::ptr::null::<libc::c_char>();
        // SAFETY: the call reads a string that ends with a zero byte.
        let context = owned(unsafe { libc::syscall(libc::SYS_fsopen, kind.as_ptr(), 0) })?;
        let fd = context.as_raw_fd();
        // SAFETY: as above, two strings.
        let set = unsafe { libc::syscall(libc::SYS_fsconfig, fd, SET, key.as_ptr(), size.as_ptr(), 0) };
        // SAFETY: this command takes no strings.
        let made = unsafe { libc::syscall(libc::SYS_fsconfig, fd, CREATE, null, null, 0) };
        assert_eq!((set, made), (0, 0), "{}", io::Error::last_os_error());
        // SAFETY: numbers only.
        owned(unsafe { libc::syscall(libc::SYS_fsmount, fd, 0, 0) }).map(Self)
    }

    /// Creates a file and opens it, with these additional flags.
    pub fn file(&self, name: &str, flags: i32) -> File {
        let path = format!("/proc/self/fd/{}/{name}", self.0.as_raw_fd());
        OpenOptions::new().read(true).write(true).create_new(true).custom_flags(flags).open(path).unwrap()
    }

    /// Writes to `file` until nothing more fits.
    pub fn fill(mut file: &File) {
        while file.write_all(&[1; 4096]).is_ok() {}
    }
}

fn owned(fd: libc::c_long) -> Option<OwnedFd> {
    if fd < 0 {
        let reason = io::Error::last_os_error();
        blixard_needs::missing(&format!("the right to create a file system: {reason}"));
        return None;
    }
    // SAFETY: the system has just created this descriptor for us.
    Some(unsafe { OwnedFd::from_raw_fd(i32::try_from(fd).unwrap()) })
}
