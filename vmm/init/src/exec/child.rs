//! Starts a command with pipes or a terminal.

use std::fs::{File, Permissions};
use std::io::{self, PipeReader};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::process::{self, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use blixard_vmm_api::guest::frame::ExecRequest;
use blixard_vmm_api::guest::{Command, WorkloadExit};
use nix::fcntl::OFlag;
use nix::unistd::{Gid, Uid};

use super::Executor;
use crate::children::OnExit;
use crate::command::{self, NotStarted, SpawnOptions};
use crate::link::set_nonblocking;
use crate::sys;

/// How long other processes may keep a terminal open after its session leader has ended and the kernel hung
/// it up.
pub const TERMINAL_LIMIT: Duration = Duration::from_secs(1);

/// A command that was started. Init's sides of its streams do not block.
pub struct Child {
    pub pid: i32,
    /// Init's side of the terminal, if the command has one.
    pub terminal: Option<File>,
    pub stdin: Option<File>,
    /// The read ends of standard output and standard error.
    pub outputs: [Option<File>; 2],
    /// Becomes readable when the command has ended.
    pub ended: PipeReader,
    pub exit: mpsc::Receiver<WorkloadExit>,
}

/// Starts a command. Afterwards the calling thread may be unable to start threads (see [`crate::namespace`]).
///
/// # Errors
/// See [`NotStarted`].
pub fn start(executor: &Executor, workload: &Command, request: &ExecRequest) -> Result<Child, NotStarted> {
    let program = request.command.args.first().map_or("", String::as_str);
    let internal = |error: io::Error| NotStarted { code: 126, reason: format!("{program}: {error}") };
    let children = &executor.children;
    let delivery = executor.redirect(&request.command).map_err(internal)?;
    // Init cannot reach the stores through the workload's `/proc`.
    if delivery.is_none() {
        children.join_workload().map_err(internal)?;
    }
    let terminal = request.terminal.map(|_| "xterm");
    let options = SpawnOptions { terminal, make_directory: false, is_process_1: false };
    let wanted = command::surrounded(delivery.as_ref().unwrap_or(&request.command), workload);
    let (mut command, identity) = command::prepare(&wanted, options)?;
    let streams = Streams::open(&mut command, request, identity.uid).map_err(internal)?;
    let (ended, ends) = io::pipe().map_err(internal)?;
    let (tell, exit) = mpsc::channel();
    let on_exit: OnExit = Box::new(move |how| {
        // The stream may be gone already. Then it has killed the command.
        let _gone = tell.send(how);
        drop(ends);
    });
    let pid =
        children.spawn(&mut command, on_exit).map_err(|error| NotStarted::from_spawn(program, &error))?;
    // `command` still holds the other sides of the streams, which must not stay open here.
    drop(command);
    let Streams { terminal, stdin, outputs } = streams;
    Ok(Child { pid, terminal, stdin, outputs, ended, exit })
}

/// Init's sides of the standard streams of a command.
struct Streams {
    terminal: Option<File>,
    stdin: Option<File>,
    outputs: [Option<File>; 2],
}

impl Streams {
    /// Opens what the request asks for, and gives the other sides to `command`.
    fn open(command: &mut process::Command, request: &ExecRequest, uid: u32) -> io::Result<Self> {
        if let Some((columns, rows)) = request.terminal {
            let (ours, theirs) = open_terminal(columns, rows, uid)?;
            command.stdin(theirs.try_clone()?).stdout(theirs.try_clone()?).stderr(theirs);
            set_nonblocking(&ours)?;
            let (stdin, output) = (ours.try_clone()?, ours.try_clone()?);
            return Ok(Self { terminal: Some(ours), stdin: Some(stdin), outputs: [Some(output), None] });
        }
        let ours = |descriptor: OwnedFd| set_nonblocking(&descriptor).map(|()| File::from(descriptor));
        let mut stdin = None;
        command.stdin(Stdio::null());
        if request.stdin {
            let (theirs, write) = command::pipe()?;
            command.stdin(theirs);
            stdin = Some(ours(write.into())?);
        }
        let (stdout, theirs) = command::pipe()?;
        command.stdout(theirs);
        let (stderr, theirs) = command::pipe()?;
        command.stderr(theirs);
        Ok(Self { terminal: None, stdin, outputs: [Some(ours(stdout.into())?), Some(ours(stderr.into())?)] })
    }
}

/// Opens a terminal that belongs to the command's user. Returns our side and the command's side.
///
/// # Errors
/// There are too many terminals or open files.
pub fn open_terminal(columns: u16, rows: u16, uid: u32) -> io::Result<(File, File)> {
    let flags = OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    let ours = nix::pty::posix_openpt(flags)?;
    nix::pty::unlockpt(&ours)?;
    let theirs =
        nix::fcntl::open(nix::pty::ptsname_r(&ours)?.as_str(), flags, nix::sys::stat::Mode::empty())?;
    sys::set_terminal_size(theirs.as_fd(), columns, rows)?;
    if Uid::effective().is_root() {
        nix::unistd::fchown(&theirs, Some(Uid::from_raw(uid)), None::<Gid>)?;
    }
    let theirs = File::from(theirs);
    theirs.set_permissions(Permissions::from_mode(command::TERMINAL_MODE))?;
    Ok((File::from(OwnedFd::from(ours)), theirs))
}
