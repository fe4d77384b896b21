//! Runs the command of one exec stream: a loop that waits for the connection, the command's standard streams
//! and its end, and moves bytes between them with bounded buffers.
//!
//! Backpressure works in both directions: init reads no output while the host does not take it, and no frames
//! while the command does not read its standard input. So a signal that follows unread input waits with it.
//! Closing the connection takes effect at once.

use std::fs::File;
use std::io::{self, PipeReader, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use blixard_vmm_api::guest::frame::{ExecRequest, Frame, Refusal};
use blixard_vmm_api::guest::secret::{SECRETS_MAX, Secret};
use blixard_vmm_api::guest::{Command, WorkloadExit};
use libc::{POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDHUP};

use super::child::{self, Child, TERMINAL_LIMIT};
use super::input::Input;
use super::wire::{CHUNK, DRAIN_LIMIT, Wire, WireError};
use super::{Executor, kept};
use crate::children::Children;
use crate::link::is_transient;
use crate::{console, docker_socket, mounts, names, sys};

/// How long the host may take to send its request.
const START_LIMIT: Duration = Duration::from_secs(10);
/// How long a command, and a client that follows the workload, wait while the workload waits for its secrets.
const ADMISSION_LIMITS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(600));
/// How long the reply to the secrets waits for the start of the workload. The node waits for 20 s.
const WORKLOAD_LIMIT: Duration = Duration::from_secs(15);
/// How long a command may take to end after its connection broke and it received SIGHUP.
const HANG_UP_LIMIT: Duration = Duration::from_secs(5);
/// How long the host may take to close a connection after the last frame.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);
/// Index of standard error in [`Running::outputs`].
const STDERR: usize = 1;

/// Serves one connection from its first frame to its end.
pub fn run(executor: &Arc<Executor>, mut wire: Wire) {
    // An error of the connection cannot be reported: there is no other way to the client.
    let Ok(first) = first_frame(&mut wire) else { return };
    if matches!(first, Ok(First::Accept)) {
        // It waits without a thread, so it neither counts as a command nor delays the end of the guest.
        docker_socket::offer(wire);
    } else if serve(executor, &mut wire, first).is_ok() {
        wire.finish(CLOSE_LIMIT);
    }
}

fn serve(executor: &Arc<Executor>, wire: &mut Wire, first: Result<First, Refusal>) -> Result<(), WireError> {
    let first = first.and_then(|first| admit(executor, first));
    let (children, mut workload) = (&executor.children, executor.workload.clone());
    workload.env.extend(executor.secrets.variables());
    let last = match first {
        Ok(First::Secrets(secrets)) => match executor.secrets.receive(secrets) {
            Ok(_) if executor.start_fails(WORKLOAD_LIMIT) => {
                Frame::Refused("the workload has not started".into())
            }
            Ok(outdated) => {
                wire.send(&Frame::Stdout(outdated));
                Frame::Exit(WorkloadExit::Code(0))
            }
            Err(error) => {
                let reason = console::chain(&error);
                console::line(&reason);
                Frame::Refused(reason.into())
            }
        },
        Ok(First::Follow { from, stdin }) => match executor.streams.get() {
            Some(streams) => return streams.follow(wire, from, stdin),
            None => Frame::Refused("the workload uses the serial console".into()),
        },
        Ok(First::Process(json)) => return kept::serve(executor, workload, &json, wire),
        Ok(First::ResolvConf(text)) => match names::replace_resolv_conf(&text) {
            Ok(()) => Frame::Exit(WorkloadExit::Code(0)),
            Err(reason) => Frame::Refused(reason.into()),
        },
        Ok(First::Begin(read_only)) => {
            executor.begin(read_only);
            Frame::Exit(WorkloadExit::Code(executor.start_fails(Duration::ZERO).into()))
        }
        Ok(First::Signal(number)) if executor.signal(number) => Frame::Exit(WorkloadExit::Code(0)),
        Ok(First::Signal(_)) => Frame::Refused("the workload does not run".into()),
        Ok(First::Resize(columns, rows)) => {
            executor.streams.get().inspect(|streams| streams.resize(columns, rows));
            Frame::Exit(WorkloadExit::Code(0))
        }
        Ok(First::Accept) => return Ok(()),
        Ok(First::Flush) => {
            nix::unistd::sync();
            for top in executor.volumes.get().into_iter().flatten() {
                mounts::empty_journal(top);
            }
            Frame::Exit(WorkloadExit::Code(0))
        }
        Ok(First::Run(request)) => match child::start(executor, &workload, &request).map(Running::from) {
            Ok(mut running) => match running.pump(children, wire) {
                Ok(exit) => Frame::Exit(exit),
                Err(error) => {
                    running.hang_up(children);
                    return Err(error);
                }
            },
            Err(refusal) => {
                wire.send(&Frame::Stderr(format!("{refusal}\n").into_bytes()));
                Frame::Exit(refusal.exit())
            }
        },
        Err(reason) => Frame::Refused(reason),
    };
    wire.send(&last);
    wire.drain()
}

/// Lets a request wait while the workload waits for its secrets. The host already considers the guest ready,
/// but commands need the variables and the namespaces of the workload.
fn admit(executor: &Executor, first: First) -> Result<First, Refusal> {
    let is_copy =
        |command: &Command| command.args.first().is_some_and(|name| name == blixard_copy::program::NAME);
    let limit = match &first {
        // The workload may wait for these files too.
        First::Run(request) if !is_copy(&request.command) => ADMISSION_LIMITS.0,
        First::Signal(_) | First::Resize(..) | First::Process(_) => ADMISSION_LIMITS.0,
        First::Follow { .. } => ADMISSION_LIMITS.1,
        _ => return Ok(first),
    };
    if executor.secrets.wait_for_admission(Duration::ZERO) {
        return Ok(first);
    }
    let is_admitted = executor.secrets.wait_for_admission(limit) && !executor.lock().closed;
    if is_admitted { Ok(first) } else { Err("the workload has not started: it waits for its secrets".into()) }
}

/// What the first frame asks for.
enum First {
    /// Run a command.
    Run(ExecRequest),
    /// This request in JSON about processes that outlive their connection.
    Process(Vec<u8>),
    /// Replace `/etc/resolv.conf` by this text.
    ResolvConf(String),
    /// Start the workload, because its files are there. It cannot write to these paths.
    Begin(Vec<String>),
    /// Take these values of all secrets.
    Secrets(Vec<Secret>),
    /// Wait for a client of Docker's socket.
    Accept,
    /// Write everything to the disks.
    Flush,
    /// Send this signal to the workload.
    Signal(u8),
    /// Give the terminal of the workload this size.
    Resize(u16, u16),
    /// Follow the workload, of whose output the host has `from` bytes.
    Follow { from: u64, stdin: bool },
}

/// Waits for the request in the first frame. The inner error is the reason why it is refused.
fn first_frame(wire: &mut Wire) -> Result<Result<First, Refusal>, WireError> {
    let end = Instant::now() + START_LIMIT;
    let mut secrets = Vec::new();
    loop {
        match wire.next() {
            Ok(Some(Frame::Secret(secret))) if secrets.len() < SECRETS_MAX => {
                let is_last = secret.is_last;
                secrets.push(secret);
                if is_last {
                    return Ok(Ok(First::Secrets(secrets)));
                }
                continue;
            }
            Ok(Some(Frame::Start(request))) => {
                let checked = request.command.validate("command");
                return Ok(checked.map(|()| First::Run(request)).map_err(|error| error.to_string().into()));
            }
            Ok(Some(Frame::ResolvConf(text))) => return Ok(Ok(First::ResolvConf(text))),
            Ok(Some(Frame::Begin(read_only))) => return Ok(Ok(First::Begin(read_only))),
            Ok(Some(Frame::Signal(number))) => return Ok(Ok(First::Signal(number))),
            Ok(Some(Frame::Resize(columns, rows))) => return Ok(Ok(First::Resize(columns, rows))),
            Ok(Some(Frame::Process(json))) => return Ok(Ok(First::Process(json))),
            Ok(Some(Frame::Accept)) => return Ok(Ok(First::Accept)),
            Ok(Some(Frame::Flush)) => return Ok(Ok(First::Flush)),
            Ok(Some(Frame::Attach { from, stdin })) => return Ok(Ok(First::Follow { from, stdin })),
            Ok(Some(_)) => return Ok(Err(Refusal::unknown("the first frame must be the request"))),
            Err(_) => return Ok(Err(Refusal::unknown("the request is not well-formed"))),
            Ok(None) => {}
        }
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(Err("no request came in time".into()));
        }
        sys::poll(&[(wire.descriptor(), POLLIN)], Some(left));
        wire.fill()?;
    }
}

/// A command that was started.
struct Running {
    pid: i32,
    /// Init's side of the terminal, if the command has one.
    terminal: Option<File>,
    input: Input,
    /// The read ends of standard output and standard error, while they are open.
    outputs: [Option<File>; 2],
    /// How many bytes of each are still to be read after the end of the command.
    left: [usize; 2],
    /// Becomes readable when the command has ended.
    ended: PipeReader,
    exit: mpsc::Receiver<WorkloadExit>,
}

impl From<Child> for Running {
    fn from(Child { pid, terminal, stdin, outputs, ended, exit }: Child) -> Self {
        Self {
            pid,
            input: Input::new(stdin, terminal.is_some()),
            terminal,
            outputs,
            left: [0; 2],
            ended,
            exit,
        }
    }
}

/// What became ready.
#[derive(Clone, Copy)]
enum Ready {
    Connection,
    Stdin,
    Output(usize),
    End,
}

impl Running {
    /// Moves bytes until the command has ended and all of its output is sent or queued.
    fn pump(&mut self, children: &Children, wire: &mut Wire) -> Result<WorkloadExit, WireError> {
        let mut exit = None;
        let mut progress = Instant::now();
        loop {
            self.take_input(children, wire)?;
            let mut left = None;
            if let Some(exit) = exit {
                self.drain_pipes(wire);
                if self.outputs.iter().all(Option::is_none) {
                    return Ok(exit);
                }
                let limit = if wire.has_output() { DRAIN_LIMIT } else { TERMINAL_LIMIT };
                let rest = limit.saturating_sub(progress.elapsed());
                match (rest.is_zero(), wire.has_output()) {
                    (true, true) => return Err(io::Error::from(io::ErrorKind::TimedOut).into()),
                    (true, false) => return Ok(exit),
                    _ => left = Some(rest),
                }
            }
            for (what, events) in self.wait(wire, exit.is_none(), left) {
                match what {
                    Ready::Connection => {
                        let gone = events & (POLLHUP | POLLERR | POLLRDHUP) != 0;
                        if (gone || events & POLLIN != 0) && wire.wants_input() {
                            wire.fill()?;
                        } else if gone {
                            return Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
                        }
                    }
                    Ready::Stdin if events & (POLLERR | POLLHUP) != 0 => self.input.close(),
                    Ready::Stdin => {}
                    Ready::Output(which) => {
                        self.read_output(which, CHUNK, wire);
                        progress = Instant::now();
                    }
                    Ready::End => {
                        exit = Some(self.exit.recv().map_err(io::Error::other)?);
                        self.input.close();
                        self.measure_pipes();
                        progress = Instant::now();
                    }
                }
            }
            if wire.flush()? > 0 {
                progress = Instant::now();
            }
        }
    }

    fn wait(&self, wire: &Wire, alive: bool, left: Option<Duration>) -> Vec<(Ready, i16)> {
        let mut what = vec![];
        let mut watched: Vec<(BorrowedFd<'_>, i16)> = vec![];
        let mut watch = |name, descriptor, events| {
            what.push(name);
            watched.push((descriptor, events));
        };
        let input = if wire.wants_input() && !self.input.is_full() { POLLIN } else { 0 };
        let output = if wire.has_output() { POLLOUT } else { 0 };
        watch(Ready::Connection, wire.descriptor(), POLLRDHUP | input | output);
        if let Some((stdin, events)) = self.input.watched() {
            watch(Ready::Stdin, stdin, events);
        }
        for (which, output) in self.outputs.iter().enumerate() {
            if let Some(output) = output.as_ref().filter(|_| wire.wants_output()) {
                watch(Ready::Output(which), output.as_fd(), POLLIN);
            }
        }
        if alive {
            watch(Ready::End, self.ended.as_fd(), POLLIN);
        }
        let found = sys::poll(&watched, left);
        what.into_iter().zip(found).filter(|(_, events)| *events != 0).collect()
    }

    /// Takes frames and writes standard input until one of the two must wait.
    fn take_input(&mut self, children: &Children, wire: &mut Wire) -> Result<(), WireError> {
        let (pid, terminal) = (self.pid, self.terminal.as_ref());
        self.input.pass_on(|input| {
            match wire.next()? {
                None => return Ok(false),
                Some(Frame::Stdin(bytes)) => input.add(bytes),
                Some(Frame::Resize(columns, rows)) => {
                    if let Some(terminal) = terminal {
                        // This fails only if the terminal is gone, and then its size does not matter.
                        let _gone = sys::set_terminal_size(terminal.as_fd(), columns, rows);
                    }
                }
                Some(Frame::Signal(signal)) => children.signal_group(pid, signal.into()),
                Some(_) => return Err(io::Error::from(io::ErrorKind::InvalidData).into()),
            }
            Ok(true)
        })
    }

    /// Reads at most `most` bytes from an output, and returns their number. Its end and its errors (a
    /// terminal ends with EIO) close it.
    fn read_output(&mut self, which: usize, most: usize, wire: &mut Wire) -> usize {
        let Some(slot) = self.outputs.get_mut(which) else { return 0 };
        let Some(output) = slot else { return 0 };
        let mut bytes = vec![0; most.min(CHUNK)];
        match output.read(&mut bytes) {
            Ok(length @ 1..) => {
                bytes.truncate(length);
                wire.send(&if which == STDERR { Frame::Stderr(bytes) } else { Frame::Stdout(bytes) });
                return length;
            }
            Err(error) if is_transient(&error) => {}
            Ok(_) | Err(_) => *slot = None,
        }
        0
    }

    /// Records how many bytes are in the pipes when the command has just ended. That is the rest of its own
    /// output, even if a process in the background holds a pipe open.
    fn measure_pipes(&mut self) {
        for (left, output) in self.left.iter_mut().zip(&self.outputs) {
            *left = output.as_ref().map_or(0, |pipe| sys::readable_bytes(pipe.as_fd()).unwrap_or(0));
        }
    }

    /// After the end of the command: reads the bytes that [`Self::measure_pipes`] has counted. A terminal
    /// reports its end itself.
    fn drain_pipes(&mut self, wire: &mut Wire) {
        if self.terminal.is_some() {
            return;
        }
        for which in 0..self.outputs.len() {
            while wire.wants_output() {
                let left = self.left.get(which).copied().unwrap_or(0);
                let length = self.read_output(which, left, wire);
                if let Some(left) = self.left.get_mut(which) {
                    *left -= length.min(*left);
                }
                if length == 0 {
                    if let Some(output) = self.outputs.get_mut(which) {
                        *output = None;
                    }
                    break;
                }
            }
        }
    }

    /// Ends a command whose connection broke.
    fn hang_up(&mut self, children: &Children) {
        self.input.close();
        self.outputs = [None, None];
        self.terminal = None;
        children.signal_group(self.pid, libc::SIGHUP);
        // A stopped process receives SIGHUP only when it continues.
        children.signal_group(self.pid, libc::SIGCONT);
        sys::poll(&[(self.ended.as_fd(), POLLIN)], Some(HANG_UP_LIMIT));
        if self.exit.try_recv().is_err() {
            children.signal_group(self.pid, libc::SIGKILL);
        }
    }
}
