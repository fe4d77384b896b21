//! What lies between the workload and init: pipes, or a pseudo-terminal.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::OwnedFd;
use std::process::Stdio;

use blixard_vmm_api::output::OutputStream;
use blixard_vmm_api::process::{ProcessSettings, Terminal};
use blixard_vmm_api::streams::StreamMode;

use crate::command;
use crate::exec::open_terminal;
use crate::link::set_nonblocking;
use crate::log_paths::LogPaths;

/// The workload's sides of the streams.
pub struct Theirs {
    /// Standard input.
    pub stdin: Stdio,
    /// Standard output.
    pub stdout: File,
    /// Standard error.
    pub stderr: File,
    /// All three are one terminal.
    pub is_terminal: bool,
}

/// Init's sides of the streams.
pub struct Ours {
    pub(super) outputs: Vec<(OutputStream, File)>,
    /// It does not block.
    pub(super) stdin: Option<File>,
    /// The workload's side of its terminal. While init has it open, the workload can close and reopen it.
    pub(super) terminal: Option<File>,
}

/// Opens what a workload with these settings gets, and offers its output at `log_paths`.
///
/// # Errors
/// There are too many open files.
pub fn open(
    settings: &ProcessSettings,
    mode: StreamMode,
    log_paths: Option<&LogPaths>,
) -> io::Result<(Ours, Theirs)> {
    let Some(size) = settings.terminal else {
        let pipe = |stream| log_paths.map_or_else(command::pipe, |paths| paths.pipe(stream));
        return pipes(settings.stdin_open || mode == StreamMode::Connected, pipe);
    };
    let (ours, theirs) = terminal(size)?;
    if let Some((paths, name)) = log_paths.zip(nix::unistd::ttyname(&theirs.stdout).ok()) {
        paths.lead_to(&name);
    }
    Ok((ours, theirs))
}

/// Opens pipes, those for the outputs with `pipe`. Without `has_input`, standard input is empty.
fn pipes(
    has_input: bool,
    pipe: impl Fn(OutputStream) -> io::Result<(PipeReader, PipeWriter)>,
) -> io::Result<(Ours, Theirs)> {
    let (out, stdout) = pipe(OutputStream::Stdout)?;
    let (err, stderr) = pipe(OutputStream::Stderr)?;
    let (mut stdin, mut input) = (Stdio::null(), None);
    if has_input {
        let (read, write) = command::pipe()?;
        set_nonblocking(&write)?;
        (stdin, input) = (read.into(), Some(file(write)));
    }
    let outputs = vec![(OutputStream::Stdout, file(out)), (OutputStream::Stderr, file(err))];
    let theirs = Theirs { stdin, stdout: file(stdout), stderr: file(stderr), is_terminal: false };
    Ok((Ours { outputs, stdin: input, terminal: None }, theirs))
}

fn file(pipe: impl Into<OwnedFd>) -> File {
    pipe.into().into()
}

/// Opens a terminal. All that the workload writes to it counts as standard output.
fn terminal(size: Terminal) -> io::Result<(Ours, Theirs)> {
    let (ours, terminal) = open_terminal(size.columns, size.rows, 0)?;
    set_nonblocking(&ours)?;
    let copy = || terminal.try_clone();
    let theirs = Theirs { stdin: copy()?.into(), stdout: copy()?, stderr: copy()?, is_terminal: true };
    let outputs = vec![(OutputStream::Stdout, ours.try_clone()?)];
    Ok((Ours { outputs, stdin: Some(ours), terminal: Some(terminal) }, theirs))
}
