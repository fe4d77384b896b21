//! Starts QEMU for a VMM, whose jail is empty. The VMM reaches the server outside through a FIFO, which it
//! has inherited in place of `/dev/kvm`.
//!
//! A FIFO carries neither descriptors nor the sender's process id. So the VMM queues QEMU's arguments and
//! descriptors in a socket, locks a random byte of the FIFO, and sends the numbers of both. The kernel tells
//! the server who holds the lock, and the server takes the socket from that process.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use blixard_vmm::snapshot::Id;
use blixard_vmm::{fd_passing, process};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::poll::PollTimeout;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open, pidfd_send_signal};

use crate::sys;

/// The command with which the server runs [`execute`] in a child.
pub const EXECUTE: &str = "execute-qemu";
const QEMU: &str = "qemu-system-x86_64";
const ARGUMENT_BYTES_MAX: usize = 64 << 10;

/// The arguments and descriptors of a QEMU.
#[derive(Default)]
pub struct Invocation {
    pub arguments: Vec<String>,
    descriptors: Vec<OwnedFd>,
}

impl Invocation {
    /// Adds arguments that are separated by white space.
    pub fn add(&mut self, words: &str) {
        self.arguments.extend(words.split_whitespace().map(Into::into));
    }

    /// Returns the number that the descriptor has in QEMU. The first three are its standard streams.
    pub fn pass(&mut self, descriptor: impl Into<OwnedFd>) -> usize {
        self.descriptors.push(descriptor.into());
        self.descriptors.len() - 1
    }

    /// Returns the path under which QEMU can open the file.
    pub fn pass_file(&mut self, file: &File) -> io::Result<String> {
        Ok(format!("/proc/self/fd/{}", self.pass(file.try_clone()?)))
    }

    /// Asks the server for this QEMU. The caller keeps the result until QEMU has started.
    pub fn request(self, mut fifo: File) -> Result<(File, UnixDatagram)> {
        require_fifo(&fifo.metadata()?)?;
        let (ours, theirs) = UnixDatagram::pair()?;
        ours.send(&serde_json::to_vec(&self.arguments)?)?;
        let ours = ours.into();
        for descriptor in self.descriptors {
            ensure!(
                fd_passing::send(&ours, &[0], &[descriptor.as_raw_fd()]).is_ok(),
                "cannot queue a descriptor"
            );
        }
        let offset = i64::try_from(u128::from_le_bytes(Id::random()?.0) >> 66)?;
        fcntl(&fifo, FcntlArg::F_SETLK(&lock(offset)?)).context("cannot lock the FIFO")?;
        fifo.write_all(&[offset.to_le_bytes().as_slice(), &theirs.as_raw_fd().to_le_bytes()].concat())?;
        Ok((fifo, theirs))
    }
}

fn lock(offset: i64) -> Result<libc::flock> {
    Ok(libc::flock { l_type: libc::F_WRLCK.try_into()?, l_whence: 0, l_start: offset, l_len: 1, l_pid: 0 })
}

fn require_fifo(file: &fs::Metadata) -> Result<()> {
    ensure!(file.file_type().is_fifo(), "this VMM needs the FIFO of a lab as /dev/kvm");
    Ok(())
}

/// Checks that `path` is a FIFO.
pub fn check(path: &str) -> Result<()> {
    require_fifo(&fs::metadata(path).with_context(|| format!("cannot find {path}"))?)
}

/// Starts a QEMU for each request in the FIFO.
pub fn serve(path: &str) -> Result<()> {
    check(path)?;
    let fifo = File::options().read(true).write(true).open(path);
    let mut fifo = fifo.with_context(|| format!("cannot open {path}"))?;
    loop {
        let mut request = [0; 12];
        fifo.read_exact(&mut request).context("cannot read a request")?;
        let (offset, socket) = request.split_at(8);
        let socket = RawFd::from_le_bytes(socket.try_into()?);
        let mut holder = lock(i64::from_le_bytes(offset.try_into()?))?;
        fcntl(&fifo, FcntlArg::F_GETLK(&mut holder)).context("cannot find the sender of a request")?;
        // The VMM may have been killed since it asked.
        let Some(pid) = Pid::from_raw(holder.l_pid) else { continue };
        let Ok(vmm) = pidfd_open(pid, PidfdFlags::empty()) else { continue };
        std::thread::Builder::new().spawn(move || {
            if let Err(error) = supervise(&vmm, holder.l_pid, socket) {
                process::say(&mut io::stderr(), &format!("cannot run QEMU for a VMM: {error:#}\n"));
                // Otherwise it would wait for ever.
                let _has_ended = pidfd_send_signal(&vmm, Signal::KILL);
            }
        })?;
    }
}

/// Runs QEMU until its VMM has ended.
fn supervise(vmm: &OwnedFd, pid: i32, socket: RawFd) -> Result<()> {
    let socket = pidfd_getfd(vmm, socket, PidfdGetfdFlags::empty()).context("cannot take its socket")?;
    // A process group of its own keeps Ctrl-C in the lab's terminal away from the guest.
    let mut qemu = Command::new("/proc/self/exe")
        .args([EXECUTE, &pid.to_string()])
        .stdin(socket)
        .process_group(0)
        .spawn()?;
    let ended = sys::wait(&[vmm.as_fd()], PollTimeout::NONE);
    qemu.kill()?;
    qemu.wait()?;
    Ok(ended.map(drop)?)
}

/// Becomes the QEMU that is queued in standard input, in the cgroup of the VMM `pid`.
pub fn execute(pid: &str) -> Result<()> {
    let socket = UnixDatagram::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut text = vec![0; ARGUMENT_BYTES_MAX];
    let length = socket.recv(&mut text)?;
    text.truncate(length);
    let (socket, mut descriptors) = (OwnedFd::from(socket), vec![]);
    while let Some(message) = fd_passing::receive(&socket, &mut [0])? {
        descriptors.extend(message.descriptors);
    }
    drop(socket);
    // SAFETY: the socket was the only other descriptor that this process has opened.
    unsafe { sys::renumber(descriptors) }?;
    // From here on, the VMM gets the errors.
    let arguments: Vec<String> = serde_json::from_slice(&text)?;
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let cgroup = cgroups.lines().find_map(|line| line.strip_prefix("0::")).context("no cgroup v2")?;
    let joined = fs::write(format!("/sys/fs/cgroup{cgroup}/cgroup.procs"), "0");
    joined.with_context(|| format!("cannot join the cgroup {cgroup}"))?;
    Err(Command::new(QEMU).args(arguments).exec()).context(format!("cannot execute {QEMU}; install it"))
}
