//! The state of one kept process: its newest output, its readers, its input and its exit.
//!
//! Output stays until each reader has confirmed it, so bytes that are lost with a connection can be sent
//! again. The process blocks meanwhile, as it would on a pipe.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::processes::{
    Attached, Failure, FailureKind, OUTPUT_MAX, PATIENCE, Position, ProcessView, Selector, Start,
};
use blixard_vmm_api::guest::{Command, WorkloadExit};
use blixard_vmm_api::output::OutputStream;

use crate::exec::wire::CHUNK;
use crate::link::{is_transient, set_nonblocking};
use crate::streams::{History, frame};
use crate::sys;

/// Most arguments of an ended process in a list.
const SUMMARY_WORDS: usize = 32;
/// Most characters of each of them.
const SUMMARY_CHARACTERS: usize = 256;

/// A kept process.
pub struct Process {
    pub pid: i32,
    pub request: Start,
    started_ms: u64,
    state: Mutex<State>,
    /// A reader has confirmed output or has left.
    room: Condvar,
}

#[derive(Default)]
struct State {
    history: History<OUTPUT_MAX>,
    readers: Vec<Reader>,
    /// Number of the newest reader.
    last_reader: u64,
    /// The highest offset that any reader has confirmed.
    received: u64,
    /// The pipe for standard input, or the terminal.
    input: Option<Arc<File>>,
    exit: Option<(WorkloadExit, Instant)>,
    /// All output is in the history.
    is_complete: bool,
    /// A client has seen the exit.
    is_reported: bool,
}

struct Reader {
    number: u64,
    received: u64,
    link: Link,
}

enum Link {
    /// The pipe wakes the thread of the reader.
    Connected(PipeWriter),
    /// The process waits for the reader until then.
    Broken(Instant),
}

/// The result of one read from a pipe of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Taken {
    Bytes(usize),
    /// A reader still needs the output that would be dropped.
    NoRoom,
    Closed,
}

impl State {
    fn forget_overdue(&mut self) {
        self.readers.retain(|reader| !matches!(reader.link, Link::Broken(until) if until <= Instant::now()));
    }

    fn has_room(&mut self) -> bool {
        self.forget_overdue();
        let begin = self.history.begin_with(CHUNK);
        self.readers.iter().all(|reader| reader.received >= begin)
    }

    fn wake_readers(&mut self) {
        for reader in &mut self.readers {
            if let Link::Connected(wake) = &mut reader.link {
                // If the pipe is full, the reader wakes up anyway.
                let _full = wake.write(&[1]);
            }
        }
    }
}

impl Process {
    pub fn new(pid: i32, request: Start, input: Option<File>) -> Arc<Self> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let started_ms = u64::try_from(now.as_millis()).unwrap_or(0);
        let state = Mutex::new(State { input: input.map(Arc::new), ..State::default() });
        Arc::new(Self { pid, request, started_ms, state, room: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        ignore_poison(self.state.lock())
    }

    pub fn is(&self, selector: &Selector) -> bool {
        match selector {
            Selector::Pid(pid) => *pid == self.pid.unsigned_abs(),
            Selector::Tag(tag) => self.request.tag.as_ref() == Some(tag),
        }
    }

    pub fn has_ended(&self) -> bool {
        self.lock().exit.is_some()
    }

    /// A failure whose message continues a sentence about this process.
    pub fn failure(&self, kind: FailureKind, rest: &str) -> Failure {
        Failure::new(kind, format!("process {} {rest}", self.pid))
    }

    pub fn check_running(&self) -> Result<(), Failure> {
        if self.has_ended() { Err(self.failure(FailureKind::NotFound, "has ended")) } else { Ok(()) }
    }

    /// For an ended process, a value that is lowest for the one to forget first.
    pub fn worth(&self) -> Option<(bool, Instant)> {
        let state = self.lock();
        state.exit.map(|(_, time)| (!state.is_reported, time))
    }

    pub fn view(&self) -> ProcessView {
        let (state, command) = (self.lock(), &self.request.command);
        ProcessView {
            pid: self.pid.unsigned_abs(),
            tag: self.request.tag.clone(),
            command: if state.exit.is_some() { summary(command) } else { command.clone() },
            terminal: self.request.terminal.is_some(),
            started_ms: self.started_ms,
            output_bytes: state.history.end(),
            exit: state.exit.map(|(exit, _)| exit),
        }
    }

    pub fn input(&self) -> Option<Arc<File>> {
        self.lock().input.clone()
    }

    pub fn close_input(&self) {
        self.lock().input = None;
    }

    pub fn resize(&self, (columns, rows): (u16, u16)) -> Result<(), Failure> {
        let terminal = self.input().filter(|_| self.request.terminal.is_some());
        let resized = terminal.and_then(|ours| sys::set_terminal_size(ours.as_fd(), columns, rows).ok());
        resized.ok_or_else(|| self.failure(FailureKind::Conflict, "has no terminal"))
    }

    /// Moves up to `buffer.len()` bytes, which is at most [`CHUNK`], from a pipe into the history.
    pub fn take(&self, stream: OutputStream, mut pipe: &File, buffer: &mut [u8]) -> Taken {
        // The read does not block. Under the lock, no new reader can claim the bytes that it displaces.
        let mut state = self.lock();
        if !state.has_room() {
            return Taken::NoRoom;
        }
        match pipe.read(buffer) {
            Ok(length @ 1..) => {
                state.history.push(stream, buffer.get(..length).unwrap_or_default());
                state.wake_readers();
                Taken::Bytes(length)
            }
            Err(error) if is_transient(&error) => Taken::Bytes(0),
            Ok(_) | Err(_) => Taken::Closed,
        }
    }

    pub fn wait_for_room(&self, limit: Duration) {
        drop(self.room.wait_timeout_while(self.lock(), limit, |state| !state.has_room()));
    }

    /// Records the exit. Output may still be in the pipes.
    pub fn end(&self, exit: WorkloadExit) {
        let mut state = self.lock();
        (state.exit, state.input) = (Some((exit, Instant::now())), None);
    }

    /// Lets the readers have the exit.
    pub fn complete(&self) {
        let mut state = self.lock();
        state.is_complete = true;
        state.wake_readers();
    }

    /// Adds a reader.
    pub fn subscribe(self: Arc<Self>, from: Position) -> Result<Subscription, Failure> {
        let pipe = wake_pipe()?;
        if matches!(from, Position::Resume(before) if before.started_ms != self.started_ms) {
            return Err(self.failure(FailureKind::NotFound, "is another one by now"));
        }
        let state = self.lock();
        let (offset, replaced) = match from {
            Position::Offset(offset) => (offset, None),
            Position::Resume(before) => (before.offset, Some(before.reader)),
            Position::Unread => {
                // This client replaces a disconnected reader that has lost its state and will not return.
                let broken = state.readers.iter().filter(|reader| matches!(reader.link, Link::Broken(_)));
                (state.received, broken.max_by_key(|reader| reader.received).map(|reader| reader.number))
            }
        };
        if offset > state.history.end() {
            return Err(self.failure(FailureKind::Invalid, "has not written that much output"));
        }
        drop(state);
        // The old place protects the output until the new one exists.
        let subscription = Arc::clone(&self).add_reader(offset, pipe);
        self.lock().readers.retain(|reader| Some(reader.number) != replaced);
        self.room.notify_all();
        Ok(subscription)
    }

    /// Adds a reader at `offset`, or at the oldest byte after it.
    pub fn add_reader(self: Arc<Self>, offset: u64, (woken, wake): (PipeReader, PipeWriter)) -> Subscription {
        let mut state = self.lock();
        state.last_reader += 1;
        let (reader, offset) = (state.last_reader, offset.max(state.history.begin()));
        state.readers.push(Reader { number: reader, received: offset, link: Link::Connected(wake) });
        drop(state);
        let (pid, terminal) = (self.pid.unsigned_abs(), self.request.terminal.is_some());
        let attached = Attached { pid, started_ms: self.started_ms, terminal, reader, offset };
        Subscription { process: self, attached, woken }
    }
}

/// The beginning of a command. Long commands that have ended must not make a list too long for its client.
fn summary(command: &Command) -> Command {
    let shortened = |word: &String| word.chars().take(SUMMARY_CHARACTERS).collect();
    let args = command.args.iter().take(SUMMARY_WORDS).map(shortened).collect();
    Command { args, cwd: shortened(&command.cwd), user: shortened(&command.user), ..Command::default() }
}

/// Opens the pipe that wakes a reader.
pub fn wake_pipe() -> Result<(PipeReader, PipeWriter), Failure> {
    let open = || {
        let (woken, wake) = io::pipe()?;
        set_nonblocking(&woken)?;
        set_nonblocking(&wake)?;
        Ok((woken, wake))
    };
    open().map_err(|error: io::Error| {
        Failure::new(FailureKind::Exhausted, format!("cannot open a pipe: {error}"))
    })
}

/// A reader's place. If it is dropped without [`Self::leave`], the process waits for the reader's return.
pub struct Subscription {
    pub process: Arc<Process>,
    /// Its offset is that of the next byte to send.
    pub attached: Attached,
    /// Readable when there is something new. Closed when another reader has taken this place.
    pub woken: PipeReader,
}

impl Subscription {
    /// Returns the next output, or the exit after all of it.
    pub fn next_frame(&mut self) -> Option<Frame> {
        let state = self.process.lock();
        // The history may have dropped the bytes for a reader that was replaced.
        state.readers.iter().find(|reader| reader.number == self.attached.reader)?;
        if let Some((stream, bytes)) = state.history.read(self.attached.offset, CHUNK) {
            self.attached.offset += u64::try_from(bytes.len()).unwrap_or(0);
            return Some(frame(stream, bytes));
        }
        state.exit.filter(|_| state.is_complete).map(|(exit, _)| Frame::Exit(exit))
    }

    /// Records that the client has the output before `offset`.
    pub fn confirm(&self, offset: u64) {
        let offset = offset.min(self.attached.offset);
        let mut state = self.process.lock();
        state.received = state.received.max(offset);
        if let Some(reader) = state.readers.iter_mut().find(|reader| reader.number == self.attached.reader) {
            reader.received = reader.received.max(offset);
        }
        self.process.room.notify_all();
    }

    /// Gives up the place.
    pub fn leave(self, has_exit: bool) {
        let mut state = self.process.lock();
        state.readers.retain(|reader| reader.number != self.attached.reader);
        state.is_reported |= has_exit;
        self.process.room.notify_all();
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.process.lock();
        state.forget_overdue();
        if let Some(reader) = state.readers.iter_mut().find(|reader| reader.number == self.attached.reader) {
            reader.link = Link::Broken(Instant::now() + PATIENCE);
        }
    }
}
