//! Exec streams: one connection, one command and one thread each. This file accepts streams and limits their
//! number; [`wire`] moves frames, [`stream`] runs a command, [`input`] is its standard input. Instead of a
//! command, a stream can follow the workload ([`crate::streams`]), let it begin ([`crate::files`]), bring
//! its secrets ([`crate::secrets`]), send it a signal or replace `/etc/resolv.conf`. [`kept`] has the
//! processes that outlive their connection.

mod child;
pub mod input;
mod kept;
mod stream;
#[cfg(test)]
pub mod tests;
pub mod wire;

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::Frame;

use crate::children::Children;
use crate::secrets::Secrets;
use crate::stack::stores::Stores;
use crate::streams::Streams;
use crate::workload::Event;
pub use child::open_terminal;
use wire::Wire;

/// Maximum number of commands at once.
pub const STREAMS_MAX: usize = 256;
/// Stack of a stream's thread, which keeps its buffers on the heap.
const STACK_BYTES: usize = 256 << 10;
/// Time between two checks whether the guest has to stop while it waits for files.
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// Runs the commands of all exec streams.
pub struct Executor {
    children: Arc<Children>,
    workload: Command,
    /// The secrets of the workload.
    pub secrets: Secrets,
    /// The streams of the workload, unless it uses the serial console.
    streams: OnceLock<Arc<Streams>>,
    /// The top folders of the writable named volumes.
    volumes: OnceLock<Vec<PathBuf>>,
    /// Takes the signals for the workload, once it starts.
    signals: OnceLock<Sender<Event>>,
    /// Where files of clients go.
    stores: OnceLock<Stores>,
    kept: kept::Table,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    running: usize,
    /// The files of the workload are there. It cannot write to these paths.
    files: Option<Vec<String>>,
    /// The workload waits for files, or they are not mounted yet.
    awaits_files: bool,
    /// The workload waits for its secrets, or is being started with them.
    is_starting: bool,
    /// The guest ends without having started its workload.
    has_failed: bool,
    closed: bool,
}

/// One of the [`STREAMS_MAX`] places for running commands; released when dropped.
struct Place(Arc<Executor>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.lock().running -= 1;
        self.0.changed.notify_all();
    }
}

impl Executor {
    /// Creates an executor that starts its commands through `children`. They have the environment, working
    /// directory and user of `workload`, unless they name others.
    pub fn new(children: Arc<Children>, workload: Command) -> Arc<Self> {
        let (streams, secrets) = (OnceLock::new(), Secrets::default());
        Arc::new(Self {
            children,
            workload,
            secrets,
            streams,
            volumes: OnceLock::new(),
            signals: OnceLock::new(),
            stores: OnceLock::new(),
            kept: kept::Table::default(),
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// Lets clients follow the workload over its streams.
    pub fn connect(&self, streams: Arc<Streams>) {
        let _only_one_workload = self.streams.set(streams);
    }

    /// Names the top folders of the volumes whose journals a flush empties.
    pub fn set_volumes(&self, tops: Vec<PathBuf>) {
        let _mounted_once = self.volumes.set(tops);
    }

    /// Lets clients send signals to the workload.
    pub fn pass_signals(&self, send: Sender<Event>) {
        let _only_one_workload = self.signals.set(send);
    }

    /// Returns false if there is no workload.
    fn signal(&self, number: u8) -> bool {
        self.signals.get().is_some_and(|send| send.send(Event::Signal(number.into())).is_ok())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        ignore_poison(self.state.lock())
    }

    fn take_place(self: &Arc<Self>) -> Result<Place, &'static str> {
        let mut state = self.lock();
        if state.closed {
            return Err("the VM is about to power off");
        }
        if state.running >= STREAMS_MAX {
            return Err("256 commands are running already; try again when one has ended");
        }
        state.running += 1;
        Ok(Place(Arc::clone(self)))
    }

    /// Serves one connection on a thread of its own.
    pub fn serve(self: &Arc<Self>, connection: OwnedFd) {
        let Ok(mut wire) = Wire::new(connection) else { return };
        let refusal = match self.take_place() {
            Ok(place) => {
                let run = move || {
                    stream::run(&place.0, wire);
                };
                // If no thread can be started, the connection is closed, which the client notices.
                let _started =
                    std::thread::Builder::new().name("exec".into()).stack_size(STACK_BYTES).spawn(run);
                return;
            }
            Err(reason) => reason,
        };
        // This may be the request to flush, and the host kills the VM after any reply to that.
        if self.volumes.get().is_some() {
            nix::unistd::sync();
        }
        wire.send(&Frame::Refused(refusal.into()));
        // A new connection has room for one small frame. If not, the client still sees it close.
        let _sent = wire.flush();
    }

    /// Waits up to `limit` for a stream to end, because there are no descriptors left for another one.
    pub fn wait_for_room(&self, limit: Duration) {
        let state = self.lock();
        let _woken = self.changed.wait_timeout(state, limit);
    }

    /// Accepts files for these stores. With `are_awaited`, their client waits for [`Self::confirm_files`].
    pub fn accept_files(&self, stores: Stores, are_awaited: bool) {
        let _mounted_once = self.stores.set(stores);
        self.lock().awaits_files = are_awaited;
    }

    /// Releases the client that has sent the files. Its next command will see them.
    pub fn confirm_files(&self) {
        self.lock().awaits_files = false;
        self.changed.notify_all();
    }

    /// Lets the host wait for the reply to its secrets until [`Self::end_start`]. It takes a guest that has
    /// accepted its secrets for one whose workload runs.
    pub fn expect_start(&self) {
        self.lock().is_starting = true;
    }

    /// Releases those who have sent files or secrets, and tells them whether the workload has started.
    pub fn end_start(&self, has_started: bool) {
        let mut state = self.lock();
        (state.is_starting, state.awaits_files, state.has_failed) = (false, false, !has_started);
        self.changed.notify_all();
    }

    /// Waits up to `limit` for the start of the workload, and returns whether it has failed. A workload that
    /// waits for files is not waited for, because their client learns the result.
    fn start_fails(&self, limit: Duration) -> bool {
        let is_open = |state: &mut State| state.is_starting && !state.awaits_files && !state.closed;
        ignore_poison(self.changed.wait_timeout_while(self.lock(), limit, is_open)).0.has_failed
    }

    /// See [`Stores::redirect`].
    fn redirect(&self, command: &Command) -> std::io::Result<Option<Command>> {
        let waits = self.lock().awaits_files;
        self.stores.get().map_or(Ok(None), |stores| stores.redirect(command, waits))
    }

    /// Records that the files of the workload have been copied, and waits until they are mounted.
    fn begin(&self, read_only: Vec<String>) {
        self.lock().files = Some(read_only);
        self.changed.notify_all();
        drop(self.changed.wait_while(self.lock(), |state| state.awaits_files));
    }

    /// Waits until a client has copied the files of the workload. Returns the paths to which it cannot write,
    /// or `None` if no client has done anything for `patience`, or `stops` returns true.
    pub fn wait_for_files(&self, patience: Duration, mut stops: impl FnMut() -> bool) -> Option<Vec<String>> {
        let mut last = Instant::now();
        let mut state = self.lock();
        loop {
            if let Some(read_only) = state.files.take() {
                return Some(read_only);
            }
            if state.running > 0 {
                last = Instant::now();
            }
            if last.elapsed() >= patience || stops() {
                return None;
            }
            state = ignore_poison(self.changed.wait_timeout(state, POLL_PAUSE)).0;
        }
    }

    /// Refuses new commands, and waits up to `limit` until the running ones have ended and reported it.
    pub fn close(&self, limit: Duration) {
        self.lock().closed = true;
        self.confirm_files();
        self.secrets.admit_clients();
        let _ended = self.changed.wait_timeout_while(self.lock(), limit, |state| state.running > 0);
    }
}
