//! Stands in for what the driver of virtio-fs lacks: it interrupts waits for locks, and repeats the changes
//! of other VMs and of the host. [`blixard_vmm_api::share_link`] has the messages.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use blixard_vmm_api::share_link::{
    Change, GROUP_CREATE, GROUP_REFRESH, GROUP_REMOVE_FILE, GROUP_REMOVE_FOLDER, HELLO, INTERRUPT, NEXT,
    Step, WORK_BYTES, Work,
};
use nix::sys::signal::SigSet;
use nix::unistd::{Gid, setfsgid};
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, ResolveFlags, StatxFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT,
    futimens, mkdirat, mknodat, openat, openat2, statx, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;

use crate::{console, shortage, sys};

/// Under this name, init serves the mount that its argument names. Guests of benchmarks have another init.
pub const PROGRAM: &str = "blixard-share-link";
/// Time until the next attempt after an error.
const PAUSE: Duration = Duration::from_millis(200);

/// Starts a thread for the mount with this top folder, and returns when the daemon knows of it.
///
/// # Errors
/// The thread cannot be started.
pub fn start(top: &Arc<File>) -> io::Result<()> {
    let (top, (greeted, greeting)) = (Arc::clone(top), mpsc::channel::<()>());
    std::thread::Builder::new().name("shared files".into()).spawn(move || {
        if let Err(error) = serve(&top, || drop(greeted)) {
            console::line(&format!("cannot follow the changes of shared files: {error}"));
        }
    })?;
    let _has_no_sender = greeting.recv();
    Ok(())
}

/// The entry point of [`PROGRAM`].
pub fn main() -> ExitCode {
    let top = std::env::args_os().nth(1).ok_or(io::ErrorKind::InvalidInput.into()).and_then(File::open);
    if let Err(error) = top.and_then(|top| serve(&top, || {})) {
        console::line(&error.to_string());
    }
    ExitCode::FAILURE
}

fn serve(top: &File, greeted: impl FnOnce()) -> io::Result<()> {
    // A signal that picks this thread would stay there until the daemon replies.
    SigSet::all().thread_block()?;
    sys::run_first();
    pretend(GROUP_REFRESH);
    let cached = tell(top, HELLO, open_folder(top, b".").is_ok().into())?;
    shortage::allow_shared_inodes(cached.into());
    greeted();
    let mut buffer = [0; WORK_BYTES as usize];
    loop {
        // Locks wait for this thread, so it has to outlast a shortage.
        let work = next(top, &mut buffer).inspect_err(|_| std::thread::sleep(PAUSE)).unwrap_or_default();
        for waiter in work.waiters.iter().filter(|waiter| has_signal(waiter.thread)) {
            let _comes_again = tell(top, INTERRUPT, waiter.request);
        }
        work.changes.iter().for_each(|change| repeat(top, change));
    }
}

fn tell(top: &File, request: u32, argument: u64) -> io::Result<u32> {
    // SAFETY: these requests have no size, so the kernel passes the argument on as a number.
    let result = unsafe { libc::ioctl(top.as_raw_fd(), request.cast_signed(), argument) };
    u32::try_from(result).map_err(|_| io::Error::last_os_error())
}

fn next(top: &File, buffer: &mut [u8; WORK_BYTES as usize]) -> io::Result<Work> {
    // SAFETY: the kernel writes at most the size that the request encodes, which is that of the buffer.
    let result = unsafe { libc::ioctl(top.as_raw_fd(), NEXT.cast_signed(), buffer.as_mut_ptr()) };
    let length = usize::try_from(result).map_err(|_| io::Error::last_os_error())?;
    Ok(serde_json::from_slice(buffer.get(..length).unwrap_or_default())?)
}

/// A thread waits for a FUSE reply in state S, and after a signal in state D (`request_wait_answer` in
/// fs/fuse/dev.c). Its masks would not show a signal that another thread has taken since.
fn has_signal(thread: u32) -> bool {
    let stat = std::fs::read(Path::new("/proc").join(thread.to_string()).join("stat")).unwrap_or_default();
    stat.rsplit(|byte| *byte == b')').next().is_some_and(|rest| rest.starts_with(b" D"))
}

/// The group applies only to this thread.
fn pretend(group: u32) {
    setfsgid(Gid::from_raw(group));
}

fn open_folder(top: &File, path: &[u8]) -> Result<OwnedFd, Errno> {
    // On another file system, nothing would be pretended.
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    openat2(top, path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), resolve)
}

/// A step fails if the file has changed again, which another change then reports.
fn repeat(top: &File, change: &Change) {
    let (Ok(folder), name) = (open_folder(top, &change.folder), change.name.as_slice()) else { return };
    for step in &change.steps {
        let done = match *step {
            Step::RemoveFile => remove(&folder, name, GROUP_REMOVE_FILE),
            Step::RemoveFolder => remove(&folder, name, GROUP_REMOVE_FOLDER),
            Step::Create(mode) => create(&folder, name, FileType::from_raw_mode(mode)),
            Step::Write(mode) => write(&folder, name, mode),
            Step::Attributes => touch(&folder, name),
        };
        pretend(GROUP_REFRESH);
        if done.is_err() {
            // The workload has seen the change first, or a mount covers the name. Watchers still get an
            // event, and the kernel notices that its list of the folder is old.
            let _gone = touch(&folder, name);
            let _gone = statx(&folder, ".", AtFlags::STATX_FORCE_SYNC, StatxFlags::MTIME);
        }
    }
}

fn remove(folder: &OwnedFd, name: &[u8], group: u32) -> Result<(), Errno> {
    pretend(group);
    // Only an attempt to create it makes the kernel ask for a name that it has cached.
    let _exists = mknodat(folder, name, FileType::RegularFile, Mode::empty(), 0);
    unlinkat(folder, name, if group == GROUP_REMOVE_FOLDER { AtFlags::REMOVEDIR } else { AtFlags::empty() })
}

fn create(folder: &OwnedFd, name: &[u8], kind: FileType) -> Result<(), Errno> {
    pretend(GROUP_CREATE);
    match kind {
        FileType::Directory => mkdirat(folder, name, Mode::empty()),
        FileType::Symlink => symlinkat(".", folder, name),
        _ => mknodat(folder, name, kind, Mode::empty(), 0),
    }
}

/// Opening drops the cached pages, the new time raises `IN_MODIFY`, and closing raises `IN_CLOSE_WRITE`.
fn write(folder: &OwnedFd, name: &[u8], mode: u32) -> Result<(), Errno> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = |access| openat(folder, name, flags | access, Mode::empty());
    // A program cannot be started while it is open for writing.
    let access = if mode & 0o111 == 0 { OFlags::WRONLY } else { OFlags::RDONLY };
    futimens(open(access).or_else(|_| open(OFlags::RDONLY))?, &times(UTIME_OMIT))
}

/// Raises `IN_ATTRIB`.
fn touch(folder: &OwnedFd, name: &[u8]) -> Result<(), Errno> {
    utimensat(folder, name, &times(UTIME_NOW), AtFlags::SYMLINK_NOFOLLOW)
}

fn times(access: i64) -> Timestamps {
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    Timestamps { last_access: time(access), last_modification: time(UTIME_NOW) }
}
