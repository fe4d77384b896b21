//! Runs a virtiofsd, and keeps its guest from writing to a database that another guest has open.
//!
//! virtiofsd passes no file locks to the host, and each guest has its own copy of a mapped file. So two
//! writers would corrupt such a database without an error.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use blixard_vmm_api::share::{AWAIT_GROWTH, HOLD_MAX};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use nix::sys::statvfs::fstatvfs;
use nix::unistd::{chdir, pivot_root};

use super::databases;
use super::intercept::{Answer, Listener};
use super::open_call::OpenCall;
use super::turns::Writer;

/// The parent of one daemon.
#[derive(Debug)]
pub struct Supervisor {
    pub writer: Writer,
    /// Its first line gets the name of a database that the guest was refused.
    pub refusals: File,
}

impl Supervisor {
    /// Returns when the daemon has ended.
    pub fn run(self, daemon: &mut Command) -> io::Result<ExitStatus> {
        // The guest has applied its own mask to the modes of new files.
        umask(Mode::empty());
        // The thread starts before the filter is installed, so that its own calls are not intercepted.
        let (sender, receiver) = mpsc::channel();
        thread::Builder::new().spawn(move || receiver.iter().for_each(|listener| self.serve(&listener)))?;
        let listener = Listener::install().map_err(|error| {
            io::Error::other(format!(
                "cannot intercept its calls with seccomp, which a container may prevent: {error}"
            ))
        })?;
        let prepare = || Ok(prctl::set_pdeathsig(Signal::SIGKILL).and(unshare(CloneFlags::CLONE_NEWNS))?);
        // SAFETY: the closure makes two system calls. It allocates nothing and takes no lock.
        let mut child = unsafe { daemon.pre_exec(prepare) }.spawn()?;
        keep_only_proc()?;
        sender.send(listener).map_err(io::Error::other)?;
        child.wait()
    }

    fn serve(&self, listener: &Listener) {
        let decide = |thread, arguments| {
            OpenCall::read(thread, arguments).map_or(Answer::Continue, |call| self.open(&call))
        };
        while matches!(
            listener.answer(decide),
            Ok(()) | Err(Errno::EINTR | Errno::ENOENT | Errno::EINPROGRESS)
        ) {}
        // The daemon cannot work without answers. It ends with this process.
        std::process::exit(1);
    }

    /// After a failure the daemon makes the call itself, and gets the kernel's error.
    fn open(&self, call: &OpenCall) -> Answer {
        if !call.is_for_both() {
            // The call has O_APPEND or O_DIRECT. The file is opened without them.
            return call.reopen().map_or(Answer::Continue, |(file, _)| Answer::Opened(file));
        }
        if !call.creates {
            return call.reopen().map_or(Answer::Continue, |(file, name)| self.admit(file, &name));
        }
        let name = call.name.to_string_lossy();
        if let Some(bytes) = name.strip_prefix(AWAIT_GROWTH).and_then(|bytes| bytes.parse().ok()) {
            await_growth(&call.folder, bytes);
            return Answer::Failed(Errno::EAGAIN);
        }
        match call.create() {
            Ok(file) => self.admit(file, &name),
            // Another guest was faster. The daemon would reply with the size from before the wait for its
            // turn. After this error the guest's kernel looks up the file and opens it.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && databases::has_name(&name) => {
                Answer::Failed(Errno::ESTALE)
            }
            Err(_) => Answer::Continue,
        }
    }

    fn admit(&self, file: File, name: &str) -> Answer {
        let mut header = [0; databases::HEADER_BYTES];
        let length = file.read_at(&mut header, 0).unwrap_or_default();
        if !databases::has_name(name) && !databases::has_header(&header) {
            if length == 0 {
                // It may become a database while it is open.
                let _ = self.writer.announce(&file);
            }
            return Answer::Opened(file);
        }
        match self.writer.take_turn(&file) {
            Ok(true) => Answer::Opened(file),
            Ok(false) => {
                let _ = self.refusals.write_all_at(format!("{name}\n").as_bytes(), 0);
                Answer::Failed(Errno::EBUSY)
            }
            Err(_) => Answer::Failed(Errno::ENOLCK),
        }
    }
}

/// The daemon has one thread for requests, so the writers of its guest wait too.
fn await_growth(folder: &File, bytes: u64) {
    let begin = Instant::now();
    let capacity = || fstatvfs(folder).map(|found| found.blocks().saturating_mul(found.fragment_size()));
    while capacity() == Ok(bytes) && begin.elapsed() < HOLD_MAX {
        thread::sleep(Duration::from_millis(50));
    }
}

/// Makes `/proc` the root folder. Copies of the host's mounts would keep their disks busy.
fn keep_only_proc() -> nix::Result<()> {
    // A mount that was inherited from another user namespace cannot become the root.
    mount(Some("/proc"), "/proc", None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    chdir("/proc")?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)
}
