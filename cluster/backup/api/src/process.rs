//! Runs the program for its calls. A thread waits for it, so that no thread of the node's runtime blocks.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

use blixard_ipc::{Connection, IpcError, MESSAGE_BYTES_MAX};
use blixard_util::errors::chain;
use blixard_util::locks::ignore_poison;
use rustix::process::Signal;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::oneshot;

use crate::protocol::{self, Event, Operation, Request};
use crate::{Error, ErrorKind, Progress};

/// The program reports several times a second, but it has a low priority.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// How long a program that has lost its caller may take to delete its locks.
const EXIT_TIME: Duration = Duration::from_secs(15);
const EXIT_POLL: Duration = Duration::from_millis(10);

/// The items of a result, each with the content of its descriptor.
pub type Items<T> = Vec<(T, Vec<u8>)>;

/// What the future and the thread of a call share.
#[derive(Default)]
struct Shared {
    is_dropped: bool,
    running: Option<(Child, UnixStream)>,
}

/// Ends the program when it is dropped.
struct Guard {
    shared: Arc<Mutex<Shared>>,
    has_files: bool,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut shared = ignore_poison(self.shared.lock());
        shared.is_dropped = true;
        if let Some((child, socket)) = &mut shared.running {
            // The caller may reuse its files at once. Other calls can hold an exclusive lock. They stop by
            // themselves and delete it, which also works if the node is about to exit.
            if self.has_files {
                child.kill().ok();
            }
            socket.shutdown(std::net::Shutdown::Both).ok();
        }
    }
}

struct Call<T> {
    request: Request,
    files: Vec<OwnedFd>,
    progress: Progress,
    answer: oneshot::Sender<Result<Items<T>, Error>>,
}

/// One run of the program. It starts with the first call. Only [`Operation::Series`] lets others follow.
pub struct Process<T> {
    guard: Guard,
    calls: mpsc::Sender<Call<T>>,
}

impl<T: DeserializeOwned + Send + 'static> Process<T> {
    pub fn new(program: PathBuf) -> Result<Self, Error> {
        let guard = Guard { shared: Arc::default(), has_files: false };
        let (shared, (calls, called)) = (Arc::clone(&guard.shared), mpsc::channel::<Call<T>>());
        let work = move || {
            let Ok(first) = called.recv() else { return };
            let (target, repository) = (first.request.target.clone(), first.request.repository.clone());
            let was_killed = run(&program, first, || called.recv().ok(), &shared);
            drop(called);
            if was_killed && !repository.is_empty() {
                // Other hosts would have to wait until its lock has expired.
                let request = Request { target, repository, operation: Operation::Unlock, descriptors: 0 };
                let (files, progress, answer) = (Vec::new(), Progress::default(), oneshot::channel().0);
                run::<IgnoredAny>(
                    &program,
                    Call { request, files, progress, answer },
                    || None,
                    &Mutex::default(),
                );
            }
        };
        let started = thread::Builder::new().name("backup".into()).spawn(work);
        started.map_err(|error| failed(format!("cannot start a thread for blixard-backup: {error}")))?;
        Ok(Self { guard, calls })
    }

    /// A failure ends the process, and so does dropping the future.
    pub async fn call(
        mut self,
        request: Request,
        files: Vec<OwnedFd>,
        progress: Progress,
    ) -> Result<(Items<T>, Self), Error> {
        let (answer, answered) = oneshot::channel();
        self.guard.has_files = !files.is_empty();
        self.calls.send(Call { request, files, progress, answer }).ok();
        let items =
            answered.await.map_err(|_| failed("the thread for blixard-backup has ended".into()))??;
        self.guard.has_files = false;
        Ok((items, self))
    }
}

/// Returns whether a signal has ended the program.
fn run<T: DeserializeOwned>(
    program: &Path,
    mut call: Call<T>,
    mut next: impl FnMut() -> Option<Call<T>>,
    shared: &Mutex<Shared>,
) -> bool {
    let connection = match start(program, shared) {
        Ok(connection) => connection,
        Err(error) => {
            let advice = if error.kind() == io::ErrorKind::NotFound { "; install Blixard again" } else { "" };
            call.answer
                .send(Err(failed(format!("cannot start {}: {error}{advice}", program.display()))))
                .ok();
            return false;
        }
    };
    let is_series = matches!(call.request.operation, Operation::Series);
    let last = loop {
        match converse(&connection, &call.request, call.files, &call.progress) {
            Ok(Ok(items)) if is_series => call.answer.send(Ok(items)).ok(),
            outcome => break Some((outcome, call.answer)),
        };
        let Some(following) = next() else { break None };
        call = following;
    };
    drop(connection);
    let Some((mut child, _)) = ignore_poison(shared.lock()).running.take() else { return false };
    // The answer does not wait for the exit, because a folder that hangs can keep a process from ending.
    let status = match last {
        None => finish(child, EXIT_TIME),
        Some((Ok(result), answer)) => {
            answer.send(result).ok();
            finish(child, EXIT_TIME)
        }
        Some((Err(IpcError::Closed), answer)) => {
            let status = finish(child, EXIT_TIME);
            answer.send(Err(ended(status))).ok();
            status
        }
        Some((Err(error), answer)) => {
            child.kill().ok();
            answer.send(Err(broken(&error))).ok();
            child.wait().ok()
        }
    };
    status.is_some_and(|status| status.signal().is_some())
}

fn start(program: &Path, shared: &Mutex<Shared>) -> io::Result<Connection> {
    let (ours, theirs) = Connection::pair().map_err(|error| io::Error::other(chain(&error)))?;
    let socket = UnixStream::from(ours.as_fd().try_clone_to_owned()?);
    let mut command = Command::new(program);
    command.stdin(theirs.as_fd().try_clone_to_owned()?).stdout(Stdio::null()).env_remove("NOTIFY_SOCKET");
    let mut child = command.spawn()?;
    let mut shared = ignore_poison(shared.lock());
    if shared.is_dropped {
        child.kill().ok();
    }
    shared.running = Some((child, socket));
    Ok(ours)
}

fn converse<T: DeserializeOwned>(
    connection: &Connection,
    request: &Request,
    files: Vec<OwnedFd>,
    progress: &Progress,
) -> Result<Result<Items<T>, Error>, IpcError> {
    let deadline = || Instant::now() + SILENCE_MAX;
    let send = |file: OwnedFd| connection.send(&(), &[file.as_fd()], deadline());
    match connection.send(request, &[], deadline()).and_then(|()| files.into_iter().try_for_each(send)) {
        // The program may have said why it has ended.
        Ok(()) | Err(IpcError::Closed) => {}
        Err(error) => return Err(error),
    }
    let (mut items, mut last) = (Vec::new(), (0, 0));
    loop {
        let mut message = connection.receive(MESSAGE_BYTES_MAX, Some(deadline()))?.ok_or(IpcError::Closed)?;
        match message.decode()? {
            Event::Progress(done, total) => {
                progress.add(done.saturating_sub(last.0), total.saturating_sub(last.1));
                last = (done.max(last.0), total.max(last.1));
            }
            Event::Item(item) => {
                let bytes = message.descriptors.pop().map(protocol::detach).transpose();
                let unread = |source| IpcError::Socket { operation: "read a description", source };
                items.push((item, bytes.map_err(unread)?.unwrap_or_default()));
            }
            Event::Done => return Ok(Ok(items)),
            Event::Failed(error) => return Ok(Err(error)),
        }
    }
}

/// Waits for the program, and kills it after `time`.
fn finish(mut child: Child, time: Duration) -> Option<ExitStatus> {
    let end = Instant::now() + time;
    while child.try_wait().ok()?.is_none() && Instant::now() < end {
        thread::sleep(EXIT_POLL);
    }
    child.kill().ok();
    child.wait().ok()
}

fn ended(status: Option<ExitStatus>) -> Error {
    let is_killed = status.is_some_and(|status| status.signal() == Some(Signal::KILL.as_raw()));
    let advice = if is_killed { "the host may be short of memory" } else { "see the node's log" };
    let status = status.map(|status| format!(" ({status})")).unwrap_or_default();
    failed(format!("blixard-backup has ended without a result{status}; {advice}"))
}

fn broken(error: &IpcError) -> Error {
    failed(match error {
        IpcError::TimedOut => {
            format!("blixard-backup was silent for {} seconds and was killed", SILENCE_MAX.as_secs())
        }
        IpcError::Decode(_) => "blixard-backup is of another version than the node; restart the node".into(),
        other => format!("cannot talk to blixard-backup: {}", chain(other)),
    })
}

pub fn failed(message: String) -> Error {
    Error::new(ErrorKind::Program, message)
}
