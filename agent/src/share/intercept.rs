//! Stops a daemon when it opens a file for both reading and writing, and answers in place of the kernel
//! (`seccomp_unotify(2)`). Databases open their files in this way, and few other programs do.
//!
//! The daemon is also stopped for `O_APPEND` and `O_DIRECT`. virtiofsd removes these flags when a guest opens
//! an existing file, but can use them when it loads a saved state. Writes would then go to the end of the
//! file, or fail unless they are aligned.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use nix::errno::Errno;

use super::seccomp::{self, AND, IF_ANY_BIT, IF_EQUAL, RETURN, is_call, load_argument, step};

nix::ioctl_readwrite!(receive, b'!', 0, libc::seccomp_notif);
nix::ioctl_readwrite!(send, b'!', 1, libc::seccomp_notif_resp);
nix::ioctl_write_ptr!(add_descriptor, b'!', 3, libc::seccomp_notif_addfd);

/// `SECCOMP_USER_NOTIF_FLAG_CONTINUE`.
const CONTINUE: u32 = 1;

/// The result of a call.
#[derive(Debug)]
pub enum Answer {
    /// The kernel carries it out.
    Continue,
    Opened(File),
    Failed(Errno),
}

/// Receives the calls.
#[derive(Debug)]
pub struct Listener(OwnedFd);

impl Listener {
    /// Intercepts the calls of this thread and of the programs that it starts.
    pub fn install() -> io::Result<Self> {
        let rules = [
            is_call(libc::SYS_openat, 6),
            load_argument(2),
            step(IF_ANY_BIT, (libc::O_APPEND | libc::O_DIRECT).cast_unsigned(), 1),
            step(RETURN, libc::SECCOMP_RET_USER_NOTIF, 0),
            step(AND, (libc::O_ACCMODE | libc::O_PATH | libc::O_TRUNC).cast_unsigned(), 0),
            step(IF_EQUAL, libc::O_RDWR.cast_unsigned(), 1),
            step(RETURN, libc::SECCOMP_RET_USER_NOTIF, 0),
        ];
        let number = seccomp::install(&rules, libc::SECCOMP_FILTER_FLAG_NEW_LISTENER)?;
        let number = i32::try_from(number).map_err(io::Error::other)?;
        // SAFETY: the kernel has just created the descriptor, and nothing else uses it.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(number) }))
    }

    /// Waits for one call. `decide` gets the id of its thread and its arguments.
    ///
    /// # Errors
    /// A signal has interrupted this thread or the caller.
    pub fn answer(&self, decide: impl FnOnce(u32, [u64; 6]) -> Answer) -> nix::Result<()> {
        let data = libc::seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
        let mut call = libc::seccomp_notif { id: 0, pid: 0, flags: 0, data };
        // SAFETY: the kernel writes one `seccomp_notif`, which outlives the call.
        unsafe { receive(self.0.as_raw_fd(), &raw mut call) }?;
        let fail = |errno: Errno| self.reply(call.id, 0, -(errno as i32), 0);
        match decide(call.pid, call.data.args) {
            Answer::Continue => self.reply(call.id, 0, 0, CONTINUE),
            Answer::Opened(file) => self.pass(call.id, &file).or_else(fail),
            Answer::Failed(errno) => fail(errno),
        }
    }

    fn reply(&self, id: u64, val: i64, error: i32, flags: u32) -> nix::Result<()> {
        let mut reply = libc::seccomp_notif_resp { id, val, error, flags };
        // SAFETY: the kernel reads one `seccomp_notif_resp`, which outlives the call.
        unsafe { send(self.0.as_raw_fd(), &raw mut reply) }.map(drop)
    }

    /// `SECCOMP_ADDFD_FLAG_SEND` would save a call. But if a freeze interrupts it, the daemon gets the
    /// descriptor 0 as its result.
    fn pass(&self, id: u64, file: &File) -> nix::Result<()> {
        let (srcfd, newfd_flags) = (file.as_raw_fd().cast_unsigned(), libc::O_CLOEXEC.cast_unsigned());
        let added = libc::seccomp_notif_addfd { id, flags: 0, srcfd, newfd: 0, newfd_flags };
        // SAFETY: the kernel reads one `seccomp_notif_addfd`, which outlives the call.
        let number = unsafe { add_descriptor(self.0.as_raw_fd(), &raw const added) }?;
        self.reply(id, number.into(), 0, 0)
    }
}
