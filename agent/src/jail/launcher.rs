//! The threads that create jailed processes. Each thread that starts such processes has one.
//!
//! A new process copies the descriptors and the mounts of its parent, and `pivot_root` visits each thread of
//! the host. With thousands of VMs, that takes longer than the rest of a launch. So a launcher has its own
//! small table of descriptors, and a mount namespace that has only the empty root.
//!
//! Creating a network namespace is slow, so a launcher enters a new one in advance. The next process inherits
//! it. The launcher then enters another one, so that no two jailed processes share a namespace.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};

use blixard_util::descriptors::{self, IfFull, PASSED_MAX};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use nix::unistd::{chdir, pivot_root};

use super::spawn::{self, Settings};
use super::{JailError, prepare, setup};

thread_local! {
    /// This thread's launcher, which ends with it.
    static LAUNCHER: RefCell<Option<Launcher>> = const { RefCell::new(None) };
}

/// The caller's side of a launcher. Descriptors travel through the socket, because their numbers mean nothing
/// to the other thread.
struct Launcher {
    root: PathBuf,
    socket: OwnedFd,
    requests: Sender<Settings>,
    replies: Receiver<Result<i32, JailError>>,
}

/// Starts a process with an empty root on `root`. Returns its process id and pidfd. `descriptors` are those
/// of [`spawn::start`].
pub fn start(
    root: &Path,
    settings: Settings,
    descriptors: &[BorrowedFd],
) -> Result<(i32, OwnedFd), JailError> {
    let known = LAUNCHER.take().filter(|launcher| launcher.root == root);
    let launcher = known.map_or_else(|| Launcher::new(root), Ok)?;
    let started = launcher.start(settings, descriptors);
    // Processes that end with their caller need this thread, also after a failure.
    LAUNCHER.set(Some(launcher));
    started
}

impl Launcher {
    fn new(root: &Path) -> Result<Self, JailError> {
        let (socket, theirs) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)
                .map_err(prepare("create a socket pair"))?;
        let ((requests, received), (reply, replies)) = (channel(), channel());
        let (number, folder) = (theirs.as_raw_fd(), root.to_owned());
        let run = move || match isolate(number).and_then(|socket| enter_empty_root(&folder).map(|()| socket))
        {
            Ok(socket) => serve(&socket, &received, &reply),
            Err(error) => drop(reply.send(Err(error))),
        };
        std::thread::Builder::new().name("launcher".into()).spawn(run).map_err(prepare("start a thread"))?;
        let launcher = Self { root: root.into(), socket, requests, replies };
        // `theirs` must stay open until the thread has its own copy.
        launcher.reply().map(|_| launcher)
    }

    fn start(&self, settings: Settings, descriptors: &[BorrowedFd]) -> Result<(i32, OwnedFd), JailError> {
        send(&self.socket, descriptors)?;
        self.requests.send(settings).map_err(|_| ended())?;
        let pid = self.reply()?;
        let pidfd = receive(&self.socket).and_then(|mut passed| passed.pop().ok_or_else(ended));
        // Nothing else reaps this child, so its id is still valid.
        pidfd.map(|pidfd| (pid, pidfd)).inspect_err(|_| spawn::end(pid))
    }

    fn reply(&self) -> Result<i32, JailError> {
        self.replies.recv().map_err(|_| ended())?
    }
}

fn ended() -> JailError {
    prepare("reach the thread that starts processes")(io::ErrorKind::BrokenPipe)
}

/// Starts processes until the caller's thread ends. The first reply says that it is ready.
fn serve(socket: &OwnedFd, requests: &Receiver<Settings>, replies: &Sender<Result<i32, JailError>>) {
    let start = |settings: &Settings, descriptors: &[OwnedFd]| {
        let (pid, pidfd) = spawn::start(settings, descriptors)?;
        send(socket, &[pidfd.as_fd()]).map(|()| pid).inspect_err(|_| spawn::end(pid))
    };
    let mut reply = Ok(0);
    // If a reply cannot be sent, the caller has ended.
    while replies.send(reply).is_ok() {
        let prepared = enter_new_network();
        let Ok(settings) = requests.recv() else { return };
        reply = receive(socket).and_then(|descriptors| {
            // If the attempt in advance has failed, try again.
            prepared.or_else(|_| enter_new_network())?;
            start(&settings, &descriptors)
        });
    }
}

fn enter_new_network() -> Result<(), JailError> {
    unshare(CloneFlags::CLONE_NEWNET).map_err(prepare("create a network namespace"))
}

/// Gives this thread its own table of descriptors, with only the standard streams and a copy of `socket`. The
/// thread must own no descriptor yet.
fn isolate(socket: RawFd) -> Result<OwnedFd, JailError> {
    const FIRST: RawFd = 3;
    unshare(CloneFlags::CLONE_FILES).map_err(prepare("separate the descriptors of a thread"))?;
    // SAFETY: this changes only the new table, and nothing in this thread uses the copies that it has.
    let moved = unsafe { libc::dup2(socket, FIRST) };
    Errno::result(moved).map_err(prepare("copy a descriptor"))?;
    // SAFETY: as above.
    let closed = unsafe { libc::syscall(libc::SYS_close_range, FIRST + 1, u32::MAX, 0) };
    Errno::result(closed).map_err(prepare("close the descriptors of a thread"))?;
    // SAFETY: the descriptor is open in the table of this thread, which the result never leaves.
    Ok(unsafe { OwnedFd::from_raw_fd(FIRST) })
}

/// Makes an empty read-only tmpfs the only mount of this thread (`pivot_root(2)`, "pivot_root(".", ".")").
fn enter_empty_root(root: &Path) -> Result<(), JailError> {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS).map_err(prepare("create a mount namespace"))?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
        .map_err(setup("make its mounts private"))?;
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("tmpfs"), root, Some("tmpfs"), flags, Some("mode=0555,size=4k,nr_inodes=2"))
        .map_err(setup("mount an empty root"))?;
    chdir(root).and_then(|()| pivot_root(".", ".")).map_err(setup("enter the empty root"))?;
    umount2(".", MntFlags::MNT_DETACH).and_then(|()| chdir("/")).map_err(setup("detach the host's mounts"))
}

fn send(socket: &OwnedFd, descriptors: &[BorrowedFd]) -> Result<(), JailError> {
    descriptors::send(socket.as_fd(), &[IoSlice::new(&[0])], descriptors, IfFull::Fail)
        .map_err(prepare("pass descriptors to a thread"))
}

/// The descriptors that have been sent already.
fn receive(socket: &OwnedFd) -> Result<Vec<OwnedFd>, JailError> {
    let failed = prepare::<io::Error>("take descriptors from a thread");
    let received = descriptors::receive(socket.as_fd(), &mut [0], PASSED_MAX).map_err(&failed)?;
    if received.too_many { Err(failed(Errno::EMFILE.into())) } else { Ok(received.descriptors) }
}
