//! The standard streams of a workload without a terminal: pipes to init. One thread reads the output into a
//! bounded history. The history has two readers: the host, which records the output ([`record`]), and a
//! client that follows the workload ([`client`]). Only the host's copy has its secrets masked ([`masking`]).
//!
//! As with a pipe, a connected reader that is slow blocks the workload, so that nothing is lost. The workload
//! waits a limited time for a reader that has not connected yet or was disconnected. Without readers the
//! oldest output is dropped.

mod client;
mod history;
mod masking;
mod record;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::output::OutputStream;
use blixard_vmm_api::streams::StreamMode;
use libc::POLLIN;

use crate::link::set_nonblocking;
use crate::{command, sys};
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

/// The workload's sides of the streams.
pub struct Theirs {
    /// Standard input.
    pub stdin: Stdio,
    /// Standard output.
    pub stdout: PipeWriter,
    /// Standard error.
    pub stderr: PipeWriter,
}

/// Init's side of the streams.
pub struct Streams {
    state: Mutex<State>,
    changed: Condvar,
    patience: Duration,
}

struct State {
    history: History,
    record: Reader,
    client: Reader,
    /// Counts the clients. A new one replaces the one before.
    clients: u64,
    /// Wakes the thread of the client.
    wake: Option<PipeWriter>,
    /// The client waits for output.
    client_waits: bool,
    /// Init must reconnect to the host.
    reconnects: bool,
    /// For the client that provides standard input.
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

impl State {
    fn wake_client(&mut self) {
        if std::mem::take(&mut self.client_waits)
            && let Some(wake) = &mut self.wake
        {
            // If the pipe is full, the client wakes up anyway.
            let _woken = wake.write(&[1]);
        }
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
    /// that record. `pipe` opens the pipe for each output.
    ///
    /// # Errors
    /// A pipe or a thread cannot be created.
    pub fn open(
        mode: StreamMode,
        patience: Duration,
        secrets: Option<SecretIndex>,
        pipe: impl Fn(OutputStream) -> io::Result<(PipeReader, PipeWriter)>,
        connect: impl Fn() -> io::Result<OwnedFd> + Send + 'static,
    ) -> io::Result<(Arc<Self>, Theirs)> {
        let (stdout, theirs_out) = pipe(OutputStream::Stdout)?;
        let (stderr, theirs_err) = pipe(OutputStream::Stderr)?;
        let (ended, alive) = io::pipe()?;
        let (mut theirs_in, mut stdin) = (Stdio::null(), None);
        if mode == StreamMode::Connected {
            let (theirs, write) = command::pipe()?;
            set_nonblocking(&write)?;
            (theirs_in, stdin) = (theirs.into(), Some(File::from(OwnedFd::from(write))));
        }
        let mut client = Reader::expected(0, patience);
        if mode == StreamMode::Recorded {
            client.presence = Presence::Gone;
        }
        let streams = Arc::new(Self {
            state: Mutex::new(State {
                history: History::default(),
                record: Reader::expected(0, patience),
                client,
                clients: 0,
                wake: None,
                client_waits: false,
                reconnects: false,
                stdin,
                alive: Some(alive),
                exit: None,
                complete: false,
            }),
            changed: Condvar::new(),
            patience,
        });
        let collector = Arc::clone(&streams);
        let pipes = vec![(OutputStream::Stdout, stdout), (OutputStream::Stderr, stderr)];
        std::thread::Builder::new().name("output".into()).spawn(move || collector.collect(pipes, &ended))?;
        let recorder = Arc::clone(&streams);
        let record = move || recorder.record(&connect, secrets.map(Masking::new));
        std::thread::Builder::new().name("record".into()).spawn(record)?;
        Ok((streams, Theirs { stdin: theirs_in, stdout: theirs_out, stderr: theirs_err }))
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
        self.lock().client.presence = Presence::Gone;
        self.finish(exit, || false);
    }

    /// The workload has ended. Waits until its readers have the rest of its output, or `stops` returns true.
    pub fn finish(&self, exit: WorkloadExit, mut stops: impl FnMut() -> bool) {
        let recorded = Instant::now() + RECORD_LIMIT;
        let mut is_stopping = false;
        let mut state = self.lock();
        state.exit = Some(exit);
        state.alive = None;
        state.wake_client();
        while state.client.is_waited_for() || (state.record.is_waited_for() && Instant::now() < recorded) {
            // The host ends the VM soon, so do not wait for a client that may never come.
            is_stopping = is_stopping || stops();
            if is_stopping && state.client.presence != Presence::Here {
                state.client.presence = Presence::Gone;
            }
            state = self.wait(state);
        }
    }

    /// Reads the output of the workload until it has ended, and then what is left in the pipes. Other
    /// processes may keep them open.
    fn collect(&self, mut pipes: Vec<(OutputStream, PipeReader)>, ended: &PipeReader) {
        let mut has_ended = false;
        while !has_ended {
            let outputs = pipes.iter().map(|(_, pipe)| pipe.as_fd());
            let watched: Vec<_> =
                std::iter::once(ended.as_fd()).chain(outputs).map(|fd| (fd, POLLIN)).collect();
            let mut ready = sys::poll(&watched, None).into_iter().map(|events| events != 0);
            has_ended = ready.next().unwrap_or(false);
            pipes.retain_mut(|(stream, pipe)| {
                !ready.next().unwrap_or(false) || self.take(*stream, pipe, CHUNK) > 0
            });
        }
        for (stream, pipe) in &mut pipes {
            let mut left = sys::readable_bytes(pipe.as_fd()).unwrap_or(0);
            while left > 0 {
                match self.take(*stream, pipe, left) {
                    0 => break,
                    length => left = left.saturating_sub(length),
                }
            }
        }
        let mut state = self.lock();
        state.complete = true;
        state.wake_client();
        drop(state);
        self.changed.notify_all();
    }

    /// Reads at most `most` bytes from a pipe that is ready. Returns 0 at its end.
    fn take(&self, stream: OutputStream, pipe: &mut PipeReader, most: usize) -> usize {
        let mut bytes = vec![0; most.min(CHUNK)];
        let length = pipe.read(&mut bytes).unwrap_or(0);
        if length > 0 {
            self.add(stream, bytes.get(..length).unwrap_or_default());
        }
        length
    }

    /// Adds output to the history. Waits as long as a reader needs the bytes that would be dropped.
    fn add(&self, stream: OutputStream, bytes: &[u8]) {
        let mut state = self.lock();
        loop {
            let begin = state.history.begin_with(bytes.len());
            let needs = |reader: &Reader| reader.at < begin && reader.is_waited_for();
            if !needs(&state.record) && !needs(&state.client) {
                break;
            }
            state = self.wait(state);
        }
        state.history.push(stream, bytes);
        state.record.at = state.record.at.max(state.history.begin());
        state.wake_client();
        drop(state);
        self.changed.notify_all();
    }
}
