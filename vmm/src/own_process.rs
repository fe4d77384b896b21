//! The name and the end of this process.

use std::ffi::CStr;

/// Ends the process without releasing memory and descriptors, because the kernel does that at once.
pub fn exit(code: u8) -> ! {
    // SAFETY: it ends the process. No output is lost, because every buffer in use is flushed after each line.
    unsafe { libc::_exit(code.into()) }
}

/// Sets the name of the process, which is otherwise that of the file or descriptor that was executed.
pub fn set_name() {
    rename(c"blixard-vmm");
}

pub(crate) fn rename(name: &CStr) {
    // SAFETY: PR_SET_NAME reads a NUL-terminated string, and changes nothing but the name.
    unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) };
}
