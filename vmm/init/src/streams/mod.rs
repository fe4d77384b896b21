//! The standard streams of a workload: pipes to init, or a terminal ([`ends`]). One thread reads the output
//! into a bounded history. The history has two kinds of readers: the host, which records the output
//! ([`record`]), and clients ([`client`]). Only the host's copy has its secrets masked ([`masking`]).
//!
//! As with a pipe, a connected reader that is slow blocks the workload, so that nothing is lost. The workload
//! waits a limited time for a reader that has not connected yet or was disconnected. Without readers the
//! oldest output is dropped.

mod client;
pub mod ends;
mod history;
mod masking;
mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::output::OutputStream;
use blixard_vmm_api::streams::StreamMode;
use libc::POLLIN;

use crate::link::is_transient;
use crate::sys;
use ends::Ours;
pub use ends::Theirs;
pub use history::History;
use masking::Masking;
pub use masking::SecretIndex;

/// How long the workload waits for a reader that has not connected yet or was disconnected.
pub const PATIENCE: Duration = Duration::from_secs(10);
/// How long the host may take to record the last output.
const RECORD_LIMIT: Duration = Duration::from_secs(5);
/// How often a wait looks at the clock.
const TICK: Duration = Duration::from_millis(200);
/// Most bytes of one read.
const CHUNK: usize = 64 << 10;
/// More than Linux keeps in a terminal.
const TERMINAL_BYTES_MAX: usize = 1 << 20;

/// Init's side of the streams.
pub struct Streams {
    state: Mutex<State>,
    changed: Condvar,
    patience: Duration,
    terminal: Option<File>,
    /// The pipe for standard input belongs to the first client that provides input, and ends with it.
    has_one_writer: bool,
}

struct State {
    history: History,
    record: Reader,
    /// The clients that are connected or expected, by their numbers.
    clients: BTreeMap<u64, Seat>,
    /// The number of the newest client.
    newest: u64,
    /// The number of the client that gets all output. A new one replaces the one before.
    follower: u64,
    /// Init must reconnect to the host.
    reconnects: bool,
    /// For the clients that provide standard input.
    stdin: Option<File>,
    /// Closed when the workload has ended.
    alive: Option<PipeWriter>,
    exit: Option<WorkloadExit>,
    /// All output of the workload is in the history.
    complete: bool,
}

/// A reader of the history.
#[derive(Debug, Clone, Copy)]
struct Reader {
    /// Position of the next byte that it reads.
    at: u64,
    presence: Presence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Here,
    /// The workload waits for it until then.
    Expected(Instant),
    Gone,
}

impl Reader {
    fn expected(at: u64, patience: Duration) -> Self {
        Self { at, presence: Presence::Expected(Instant::now() + patience) }
    }

    fn is_waited_for(&self) -> bool {
        match self.presence {
            Presence::Here => true,
            Presence::Expected(until) => Instant::now() < until,
            Presence::Gone => false,
        }
    }
}

/// The place of a client.
struct Seat {
    reader: Reader,
    /// Wakes the thread of the client.
    wake: Option<PipeWriter>,
    /// The client waits for output.
    waits: bool,
}

impl Seat {
    fn expected(at: u64, patience: Duration) -> Self {
        Self { reader: Reader::expected(at, patience), wake: None, waits: false }
    }
}

impl State {
    fn wake_clients(&mut self) {
        for seat in self.clients.values_mut() {
            if std::mem::take(&mut seat.waits)
                && let Some(wake) = &mut seat.wake
            {
                // If the pipe is full, the client wakes up anyway.
                let _woken = wake.write(&[1]);
            }
        }
    }

    fn any_client(&self, test: impl Fn(&Reader) -> bool) -> bool {
        self.clients.values().any(|seat| test(&seat.reader))
    }
}

/// The frame for a piece of output.
pub fn frame(stream: OutputStream, bytes: Vec<u8>) -> Frame {
    match stream {
        OutputStream::Stdout => Frame::Stdout(bytes),
        OutputStream::Stderr => Frame::Stderr(bytes),
    }
}

impl Streams {
    /// Opens the streams of a workload. It waits for readers as long as `patience`, which is [`PATIENCE`]
    /// except in tests. `connect` connects to the host, which records the output. `secrets` are masked in
    /// that record.
    ///
    /// # Errors
    /// A pipe or a thread cannot be created.
    pub fn open(
        mode: StreamMode,
        patience: Duration,
        secrets: Option<SecretIndex>,
        Ours { outputs, stdin, terminal }: Ours,
        connect: impl Fn() -> io::Result<OwnedFd> + Send + 'static,
    ) -> io::Result<Arc<Self>> {
        let (ended, alive) = io::pipe()?;
        let follower = (mode != StreamMode::Recorded).then(|| (0, Seat::expected(0, patience)));
        let streams = Arc::new(Self {
            state: Mutex::new(State {
                history: History::default(),
                record: Reader::expected(0, patience),
                clients: follower.into_iter().collect(),
                newest: 0,
                follower: 0,
                reconnects: false,
                stdin,
                alive: Some(alive),
                exit: None,
                complete: false,
            }),
            changed: Condvar::new(),
            patience,
            has_one_writer: mode == StreamMode::Connected && terminal.is_none(),
            terminal,
        });
        let collector = Arc::clone(&streams);
        std::thread::Builder::new()
            .name("output".into())
            .spawn(move || collector.collect(outputs, &ended))?;
        let recorder = Arc::clone(&streams);
        let record = move || recorder.record(&connect, secrets.map(Masking::new));
        std::thread::Builder::new().name("record".into()).spawn(record)?;
        Ok(streams)
    }

    /// Gives the terminal a new size, if the workload has one.
    pub fn resize(&self, columns: u16, rows: u16) {
        if let Some(terminal) = &self.terminal {
            // This fails only for a terminal that was hung up.
            let _gone = sys::set_terminal_size(terminal.as_fd(), columns, rows);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        ignore_poison(self.state.lock())
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        ignore_poison(self.changed.wait_timeout(state, TICK)).0
    }

    /// The guest was restored or is a fork, so it needs a new connection to the host.
    pub fn reconnect(&self) {
        self.lock().reconnects = true;
        self.changed.notify_all();
    }

    /// The workload was not started: `reason` is its only output. No client can follow it, because the VM is
    /// not ready. The host records it.
    pub fn refuse(&self, reason: &str, exit: WorkloadExit) {
        self.add(OutputStream::Stderr, reason.as_bytes());
        self.lock().clients.clear();
        self.finish(exit, || false);
    }

    /// The workload has ended. Waits until its readers have the rest of its output, or `stops` returns true.
    pub fn finish(&self, exit: WorkloadExit, mut stops: impl FnMut() -> bool) {
        let recorded = Instant::now() + RECORD_LIMIT;
        let mut is_stopping = false;
        let mut state = self.lock();
        state.exit = Some(exit);
        state.alive = None;
        state.wake_clients();
        while state.any_client(Reader::is_waited_for)
            || (state.record.is_waited_for() && Instant::now() < recorded)
        {
            // The host ends the VM soon, so do not wait for a client that may never come.
            is_stopping = is_stopping || stops();
            if is_stopping {
                state.clients.retain(|_, seat| seat.reader.presence == Presence::Here);
            }
            state = self.wait(state);
        }
    }

    /// Reads the output of the workload until it has ended, and then what is left in the pipes. Other
    /// processes may keep them open.
    fn collect(&self, mut pipes: Vec<(OutputStream, File)>, ended: &PipeReader) {
        let mut has_ended = false;
        while !has_ended {
            let outputs = pipes.iter().map(|(_, pipe)| pipe.as_fd());
            let watched: Vec<_> =
                std::iter::once(ended.as_fd()).chain(outputs).map(|fd| (fd, POLLIN)).collect();
            let mut ready = sys::poll(&watched, None).into_iter().map(|events| events != 0);
            has_ended = ready.next().unwrap_or(false);
            pipes.retain_mut(|(stream, pipe)| {
                !ready.next().unwrap_or(false) || self.take(*stream, pipe, CHUNK).is_some()
            });
        }
        for (stream, pipe) in &mut pipes {
            // A terminal does not count all that it holds, but a read waits for what is on its way.
            let counted = || sys::readable_bytes(pipe.as_fd()).unwrap_or(0);
            let mut left = if self.terminal.is_some() { TERMINAL_BYTES_MAX } else { counted() };
            while left > 0
                && let Some(length @ 1..) = self.take(*stream, pipe, left)
            {
                left = left.saturating_sub(length);
            }
        }
        let mut state = self.lock();
        state.complete = true;
        state.wake_clients();
        drop(state);
        self.changed.notify_all();
    }

    /// Reads at most `most` bytes from a pipe that was ready. Returns `None` at its end.
    fn take(&self, stream: OutputStream, pipe: &mut File, most: usize) -> Option<usize> {
        let mut bytes = vec![0; most.min(CHUNK)];
        let length = match pipe.read(&mut bytes) {
            // Ctrl-C drops what a terminal holds.
            Err(error) if is_transient(&error) => return Some(0),
            read => read.ok().filter(|length| *length > 0)?,
        };
        self.add(stream, bytes.get(..length).unwrap_or_default());
        Some(length)
    }

    /// Adds output to the history. Waits as long as a reader needs the bytes that would be dropped.
    fn add(&self, stream: OutputStream, bytes: &[u8]) {
        let mut state = self.lock();
        loop {
            let begin = state.history.begin_with(bytes.len());
            let needs = |reader: &Reader| reader.at < begin && reader.is_waited_for();
            if !needs(&state.record) && !state.any_client(needs) {
                break;
            }
            state = self.wait(state);
        }
        state.history.push(stream, bytes);
        state.record.at = state.record.at.max(state.history.begin());
        state.wake_clients();
        drop(state);
        self.changed.notify_all();
    }
}
