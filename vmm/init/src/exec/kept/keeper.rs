//! The thread of a kept process: starts it, collects its output, and kills it at its time limit.

use std::fs::File;
use std::io::{PipeReader, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use blixard_vmm_api::guest::frame::ExecRequest;
use blixard_vmm_api::guest::processes::{Failure, FailureKind, Start};
use blixard_vmm_api::guest::{Command, WorkloadExit};
use blixard_vmm_api::output::OutputStream;
use libc::POLLIN;

use super::process::{Process, Subscription, Taken, wake_pipe};
use crate::children::Children;
use crate::exec::child::{self, Child, TERMINAL_LIMIT};
use crate::exec::wire::CHUNK;
use crate::exec::{Executor, STACK_BYTES};
use crate::link::is_transient;
use crate::{command, sys, users};

/// How often a wait for a reader looks at the process and the clock.
const TICK: Duration = Duration::from_millis(100);
/// More bytes than the kernel buffers for a terminal.
const TERMINAL_BYTES: usize = 128 << 10;

/// Starts a process on a new thread. The caller is its first reader.
pub fn start(executor: Arc<Executor>, workload: Command, request: Start) -> Result<Subscription, Failure> {
    let pipe = wake_pipe()?;
    let (tell, started) = mpsc::channel();
    // The new thread starts the process, because a thread that has done so may be unable to start threads.
    let keep = move || match launch(&executor, workload, &request) {
        Ok(Child { pid, stdin, outputs, ended, exit, terminal }) => {
            drop(terminal);
            let limit = request.time_limit_ms.map(Duration::from_millis);
            let deadline = limit.and_then(|limit| Instant::now().checked_add(limit));
            let process = Process::new(pid, request, stdin);
            let _awaited = tell.send(Ok(Arc::clone(&process).add_reader(0, pipe)));
            let streams = [OutputStream::Stdout, OutputStream::Stderr].into_iter().zip(outputs);
            let pipes = streams.filter_map(|(stream, pipe)| Some((stream, pipe?))).collect();
            let mut keeper = Keeper { process, pipes, buffer: vec![0; CHUNK] };
            keeper.collect(&executor.children, &ended, deadline);
            // The reaper sends the exit before it closes `ended`.
            keeper.process.end(exit.recv().unwrap_or(WorkloadExit::Signal(9)));
            keeper.collect_rest();
            keeper.discard();
        }
        Err(failure) => drop(tell.send(Err(failure))),
    };
    let exhausted = |message: String| Failure::new(FailureKind::Exhausted, message);
    let thread = std::thread::Builder::new().name("process".into()).stack_size(STACK_BYTES).spawn(keep);
    thread.map_err(|error| exhausted(format!("cannot start a thread in the guest: {error}")))?;
    started.recv().map_err(|error| exhausted(error.to_string()))?
}

fn launch(executor: &Executor, mut workload: Command, request: &Start) -> Result<Child, Failure> {
    let mut command = request.command.clone();
    // Users, folders and programs are those that the workload sees.
    executor.children.join_workload().map_err(|error| {
        Failure::new(FailureKind::NotStarted(126), format!("cannot enter the workload's namespaces: {error}"))
    })?;
    if request.login {
        log_in(&mut command, &mut workload, request.creates_cwd)?;
    }
    if let Some(name) = &request.path_copy {
        let path = command.env.get("PATH").or(workload.env.get("PATH")).cloned();
        workload.env.insert(name.clone(), path.unwrap_or_else(|| command::PATH_DEFAULT.into()));
    }
    if let Some(fallback) = &request.fallback
        && command::file_of(&command::surrounded(&command, &workload)).is_none()
        && let Some(program) = command.args.first_mut()
    {
        program.clone_from(fallback);
    }
    let request = ExecRequest { command, terminal: request.terminal, stdin: request.stdin };
    let started = child::start(executor, &workload, &request);
    started.map_err(|refusal| Failure::new(FailureKind::NotStarted(refusal.code), refusal.reason))
}

/// See [`Start::login`].
fn log_in(command: &mut Command, workload: &mut Command, creates_cwd: bool) -> Result<(), Failure> {
    let (root, user) = (Path::new("/"), if command.user.is_empty() { &workload.user } else { &command.user });
    let identity =
        users::look_up(root, user).map_err(|e| Failure::new(FailureKind::NoUser, e.to_string()))?;
    if let Some(name) = users::name_of(root, identity.uid) {
        for variable in ["USER", "LOGNAME"] {
            workload.env.entry(variable.into()).or_insert_with(|| name.clone());
        }
    }
    let home = Path::new(&identity.home);
    // System users often have a home that does not exist.
    let begins_at_home = ["", "/"].contains(&workload.cwd.as_str()) && home.is_dir();
    let usual = if begins_at_home { home.to_owned() } else { root.join(&workload.cwd) };
    let cwd = match command.cwd.as_str() {
        "" if !begins_at_home => return Ok(()),
        "" | "~" => home.to_owned(),
        path => path.strip_prefix("~/").map_or_else(|| usual.join(path), |path| home.join(path)),
    };
    // The check below reports a failure.
    if creates_cwd && !cwd.exists() && std::fs::create_dir_all(&cwd).is_ok() {
        std::os::unix::fs::lchown(&cwd, Some(identity.uid), Some(identity.gid)).ok();
    }
    if !cwd.is_dir() {
        let message = format!("working directory {} does not exist", cwd.display());
        return Err(Failure::new(FailureKind::Invalid, message));
    }
    command.cwd = cwd.to_string_lossy().into_owned();
    Ok(())
}

struct Keeper {
    process: Arc<Process>,
    /// The outputs that are still open.
    pipes: Vec<(OutputStream, File)>,
    buffer: Vec<u8>,
}

impl Keeper {
    /// Collects output until the process has ended.
    fn collect(&mut self, children: &Children, ended: &PipeReader, mut deadline: Option<Instant>) {
        loop {
            if deadline.take_if(|deadline| *deadline <= Instant::now()).is_some() {
                children.signal_group(self.process.pid, libc::SIGKILL);
            }
            let outputs = self.pipes.iter().map(|(_, pipe)| pipe.as_fd());
            let watched: Vec<_> = [ended.as_fd()].into_iter().chain(outputs).map(|fd| (fd, POLLIN)).collect();
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let mut ready = sys::poll(&watched, left).into_iter().map(|events| events != 0);
            if ready.next().unwrap_or(false) {
                return;
            }
            self.pipes.retain(|(stream, pipe)| {
                if !ready.next().unwrap_or(false) {
                    return true;
                }
                let mut taken = self.process.take(*stream, pipe, &mut self.buffer);
                if taken == Taken::NoRoom {
                    self.process.wait_for_room(TICK);
                    // Otherwise the other output could take all room each time.
                    taken = self.process.take(*stream, pipe, &mut self.buffer);
                }
                taken != Taken::Closed
            });
        }
    }

    /// Collects what the process has written before its end. Its children may keep the pipes open.
    fn collect_rest(&mut self) {
        let is_terminal = self.process.request.terminal.is_some();
        // A terminal does not count the bytes that are still on their way.
        let measure = |(_, pipe): &(_, File)| {
            if is_terminal { TERMINAL_BYTES } else { sys::readable_bytes(pipe.as_fd()).unwrap_or(0) }
        };
        let lengths: Vec<usize> = self.pipes.iter().map(measure).collect();
        let end = Instant::now() + TERMINAL_LIMIT;
        for ((stream, pipe), mut left) in self.pipes.iter().zip(lengths) {
            while let Some(buffer) = self.buffer.get_mut(..left.min(CHUNK)).filter(|part| !part.is_empty()) {
                match self.process.take(*stream, pipe, buffer) {
                    Taken::NoRoom => self.process.wait_for_room(TICK),
                    Taken::Bytes(0) if is_terminal && Instant::now() < end => {
                        sys::poll(&[(pipe.as_fd(), POLLIN)], Some(TICK));
                    }
                    Taken::Bytes(0) | Taken::Closed => break,
                    Taken::Bytes(length) => left = left.saturating_sub(length),
                }
            }
        }
        self.process.complete();
    }

    /// Reads and drops the output of children in the background, which a closed pipe would kill.
    fn discard(self) {
        let Self { process, mut pipes, mut buffer } = self;
        drop(process);
        while !pipes.is_empty() {
            let watched: Vec<_> = pipes.iter().map(|(_, pipe)| (pipe.as_fd(), POLLIN)).collect();
            sys::poll(&watched, None);
            pipes.retain_mut(|(_, pipe)| match pipe.read(&mut buffer) {
                Ok(length) => length > 0,
                Err(error) => is_transient(&error),
            });
        }
    }
}
