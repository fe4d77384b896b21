//! The guest link: reports to the host what happened, and receives its requests.
//!
//! Init keeps all reports, but only the newest about health and shortage. Each new connection begins with all
//! of them, so that a host that was away (or the host of a VM that was restored from a snapshot) receives the
//! same as one that was connected all the time.

use std::fs::File;
use std::io::{self, ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::mem::discriminant;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::config::CONFIG_BYTES_MAX;
use blixard_vmm_api::guest::{HostTime, Identity, LinkRecord};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// First pause after a failed connection; it doubles up to [`PAUSE_MAX`]. Init has to retry, because nothing
/// announces that the host listens.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("the connection broke")]
    Broken(#[from] io::Error),
    #[error("the host sent an invalid record")]
    Protocol,
}

/// The interface of the link for the rest of init.
pub struct Link {
    shared: Arc<Shared>,
    wake: PipeWriter,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// All reports, in order.
    reports: Vec<LinkRecord>,
    /// How many of them are queued for or sent on the current connection.
    taken: usize,
    /// How many of them have been written to the current connection.
    written: usize,
    /// The host's reply to [`LinkRecord::Waiting`], from its last piece until it is taken.
    assignment: Option<Vec<u8>>,
}

impl State {
    fn push(&mut self, record: LinkRecord) {
        // Keep only the newest of these, so that the list stays short.
        if matches!(record, LinkRecord::Health(_) | LinkRecord::Shortage(_)) {
            self.remove(|known| discriminant(known) == discriminant(&record));
        }
        self.reports.push(record);
    }

    /// Removes the first report of a kind. Returns whether there was one.
    fn remove(&mut self, is_it: impl Fn(&LinkRecord) -> bool) -> bool {
        let Some(at) = self.reports.iter().position(is_it) else { return false };
        self.reports.remove(at);
        self.taken -= usize::from(at < self.taken);
        self.written -= usize::from(at < self.written);
        true
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        ignore_poison(self.state.lock())
    }
}

impl Link {
    /// Starts the thread that keeps the link open. `connect` opens a connection. When the host asks the guest
    /// to stop, `message()` is sent to `stop`. `restored` takes on a new identity. `time` gets the host's
    /// time and returns whether to ask for it again.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start<T: Send + 'static>(
        connect: impl Fn() -> io::Result<OwnedFd> + Send + 'static,
        stop: Sender<T>,
        message: impl Fn() -> T + Send + 'static,
        restored: impl Fn(&Identity) + Send + 'static,
        time: impl Fn(&HostTime) -> bool + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        shared.lock().reports.push(LinkRecord::Started);
        let (woken, wake) = io::pipe()?;
        set_nonblocking(&woken)?;
        let keeper = Arc::clone(&shared);
        let on_stop = move || {
            // If the receiver is gone, init is ending already.
            let _gone = stop.send(message());
        };
        std::thread::Builder::new().name("link".into()).spawn(move || {
            let handlers = Handlers { stop: &on_stop, restored: &restored, time: &time };
            keep(&keeper, &woken, &connect, &handlers)
        })?;
        Ok(Self { shared, wake })
    }

    /// Reports a record to the host, now or when it is connected again.
    pub fn report(&self, record: LinkRecord) {
        self.shared.lock().push(record);
        // If the pipe is full, the thread wakes up anyway.
        let _woken = (&self.wake).write(&[1]);
    }

    /// Tells the host that this guest can become a template. Returns in each copy of it, when that has taken
    /// on its identity.
    pub fn await_restore(&self) {
        self.report(LinkRecord::Booted);
        let is_template = |state: &mut State| state.reports.contains(&LinkRecord::Booted);
        drop(ignore_poison(self.shared.changed.wait_while(self.shared.lock(), is_template)));
    }

    /// Asks for the assignment of a copy of a template, and waits for it.
    pub fn await_assignment(&self) -> Vec<u8> {
        self.report(LinkRecord::Waiting);
        let mut state = self.shared.lock();
        loop {
            if let Some(assignment) = state.assignment.take() {
                return assignment;
            }
            state = ignore_poison(self.shared.changed.wait(state));
        }
    }

    /// Waits until everything has been written to the connection; false if that takes longer than `limit`.
    pub fn flush(&self, limit: Duration) -> bool {
        let end = Instant::now() + limit;
        let mut state = self.shared.lock();
        while state.written < state.reports.len() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            state = ignore_poison(self.shared.changed.wait_timeout(state, left)).0;
        }
        true
    }
}

/// Makes reads and writes of a descriptor non-blocking.
///
/// # Errors
/// As fcntl(2).
pub fn set_nonblocking(descriptor: impl AsFd) -> io::Result<()> {
    let flags = OFlag::from_bits_retain(fcntl(&descriptor, FcntlArg::F_GETFL)?);
    fcntl(&descriptor, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(())
}

/// What to do for each request of the host.
struct Handlers<'a> {
    stop: &'a dyn Fn(),
    restored: &'a dyn Fn(&Identity),
    time: &'a dyn Fn(&HostTime) -> bool,
}

fn keep(shared: &Shared, woken: &PipeReader, connect: &dyn Fn() -> io::Result<OwnedFd>, handlers: &Handlers) {
    let mut pause = PAUSE_MIN;
    loop {
        if let Ok(connection) = connect() {
            pause = PAUSE_MIN;
            // The reason does not matter: in any case, connect again.
            let _ended = converse(shared, woken, File::from(connection), handlers);
            let mut state = shared.lock();
            (state.taken, state.written) = (0, 0);
            if state.reports.contains(&LinkRecord::Booted) {
                // The template was just restored, and the start of a VM waits for this connection.
                continue;
            }
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Runs one connection until it breaks.
fn converse(shared: &Shared, woken: &PipeReader, link: File, handlers: &Handlers) -> Result<(), LinkError> {
    set_nonblocking(&link)?;
    let (mut inbox, mut outbox, mut assignment) = (vec![], vec![], vec![]);
    loop {
        {
            let mut state = shared.lock();
            outbox.extend(state.reports.iter().skip(state.taken).flat_map(LinkRecord::encode));
            state.taken = state.reports.len();
        }
        let written = write_some(&link, &outbox)?;
        outbox.drain(..written);
        if outbox.is_empty() {
            let mut state = shared.lock();
            state.written = state.taken;
            drop(state);
            shared.changed.notify_all();
        }
        let wanted =
            if outbox.is_empty() { PollFlags::POLLIN } else { PollFlags::POLLIN | PollFlags::POLLOUT };
        let mut ready = [PollFd::new(link.as_fd(), wanted), PollFd::new(woken.as_fd(), PollFlags::POLLIN)];
        let _interrupted = poll(&mut ready, PollTimeout::NONE);
        let mut bytes = [0; 4096];
        while let Ok(1..) = (&mut &*woken).read(&mut bytes) {}
        match (&link).read(&mut bytes) {
            Ok(0) => return Err(io::Error::from(ErrorKind::UnexpectedEof).into()),
            Ok(length) => inbox.extend_from_slice(bytes.get(..length).unwrap_or(&[])),
            Err(error) if is_transient(&error) => {}
            Err(error) => return Err(error.into()),
        }
        while let Some(record) = LinkRecord::decode(&mut inbox).map_err(|_| LinkError::Protocol)? {
            match record {
                LinkRecord::Stop => (handlers.stop)(),
                LinkRecord::Restored(identity) => {
                    (handlers.restored)(&identity);
                    shared.lock().remove(|report| *report == LinkRecord::Booted);
                    shared.changed.notify_all();
                    // Queue it for this connection only. A later copy of this guest must confirm its own
                    // identity.
                    outbox.extend(LinkRecord::Refreshed.encode());
                }
                LinkRecord::Time(time) => {
                    if (handlers.time)(&time) {
                        outbox.extend(LinkRecord::AskTime.encode());
                    }
                }
                LinkRecord::Assignment(piece) if piece.is_empty() => {
                    let mut state = shared.lock();
                    if state.remove(|report| *report == LinkRecord::Waiting) {
                        state.assignment = Some(std::mem::take(&mut assignment));
                        shared.changed.notify_all();
                    }
                }
                LinkRecord::Assignment(piece) if assignment.len() < CONFIG_BYTES_MAX => {
                    assignment.extend(piece)
                }
                _ => return Err(LinkError::Protocol),
            }
        }
    }
}

/// True if the same call may succeed later.
pub fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

fn write_some(mut link: &File, bytes: &[u8]) -> io::Result<usize> {
    if bytes.is_empty() {
        return Ok(0);
    }
    match link.write(bytes) {
        Err(error) if is_transient(&error) => Ok(0),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};
    use std::sync::mpsc;

    use blixard_vmm_api::guest::WorkloadExit;
    use blixard_vmm_api::health::{Health, HealthState};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    fn next(host: &mut UnixStream, buffer: &mut Vec<u8>) -> LinkRecord {
        host.set_read_timeout(Some(LIMIT)).unwrap();
        loop {
            if let Some(record) = LinkRecord::decode(buffer).unwrap() {
                return record;
            }
            let mut byte = [0];
            host.read_exact(&mut byte).unwrap();
            buffer.extend(byte);
        }
    }

    #[test]
    fn all_reports_are_repeated_when_the_host_reconnects() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("link");
        let listener = UnixListener::bind(&path).unwrap();
        let (stop, stopped) = mpsc::channel();
        let link =
            Link::start(move || Ok(UnixStream::connect(&path)?.into()), stop, || "stop", |_| (), |_| false)
                .unwrap();
        let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Started);
        link.report(LinkRecord::Ready);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Ready);
        drop(host);

        let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Started);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Ready);
        let exit = LinkRecord::WorkloadExited(WorkloadExit::Code(3));
        link.report(exit.clone());
        assert!(link.flush(LIMIT));
        assert_eq!(next(&mut host, &mut buffer), exit);
        host.write_all(&LinkRecord::Stop.encode()).unwrap();
        assert_eq!(stopped.recv_timeout(LIMIT).unwrap(), "stop");
    }

    #[test]
    fn a_restored_guest_confirms_its_new_identity_only_to_the_host_that_sent_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("link");
        let listener = UnixListener::bind(&path).unwrap();
        let (stop, _stopped) = mpsc::channel::<()>();
        let (renamed, names) = mpsc::channel();
        let restored = move |identity: &Identity| renamed.send(identity.hostname.clone()).unwrap();
        let connect = move || Ok(UnixStream::connect(&path)?.into());
        let _link = Link::start(connect, stop, || (), restored, |_| false).unwrap();
        let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
        let identity = Identity { unix_ns: 0, seed: [0; 32], hostname: "copy".into(), nics: vec![] };
        host.write_all(&LinkRecord::Restored(identity).encode()).unwrap();
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Started);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Refreshed);
        assert_eq!(names.try_recv().unwrap(), "copy");
        drop(host);
        let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Started);
        host.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        assert!(host.read(&mut [0]).is_err(), "nothing else is sent");
    }

    #[test]
    fn a_template_takes_only_a_whole_assignment_and_then_no_longer_says_that_it_waits() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("link");
        let listener = UnixListener::bind(&path).unwrap();
        let (stop, _stopped) = mpsc::channel::<()>();
        let connect = move || Ok(UnixStream::connect(&path)?.into());
        let link = Link::start(connect, stop, || (), |_| (), |_| false).unwrap();
        let answer = |pieces: &[&[u8]]| {
            let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
            assert_eq!(next(&mut host, &mut buffer), LinkRecord::Started);
            assert_eq!(next(&mut host, &mut buffer), LinkRecord::Waiting);
            for piece in pieces {
                host.write_all(&LinkRecord::Assignment(piece.to_vec()).encode()).unwrap();
            }
            host
        };
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| (link.await_restore(), link.await_assignment()).1);
            let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
            assert_eq!(next(&mut host, &mut buffer), LinkRecord::Started);
            assert_eq!(next(&mut host, &mut buffer), LinkRecord::Booted);
            let identity = Identity { unix_ns: 0, seed: [0; 32], hostname: "warm".into(), nics: vec![] };
            host.write_all(&LinkRecord::Restored(identity).encode()).unwrap();
            while next(&mut host, &mut buffer) != LinkRecord::Waiting {}
            drop(host);
            drop(answer(&[b"cut off"]));
            let _host = answer(&[b"who", b"le", b""]);
            assert_eq!(waiting.join().unwrap(), b"whole");
        });
        link.report(LinkRecord::Ready);
        let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Started);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Ready);
    }

    #[test]
    fn a_guest_requests_an_implausible_time_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("link");
        let listener = UnixListener::bind(&path).unwrap();
        let (stop, _stopped) = mpsc::channel::<()>();
        let connect = move || Ok(UnixStream::connect(&path)?.into());
        let _link = Link::start(connect, stop, || (), |_| (), |time| time.unix_ns == 7).unwrap();
        let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Started);
        for unix_ns in [8, 7] {
            host.write_all(&LinkRecord::Time(HostTime { unix_ns, slept: false }).encode()).unwrap();
        }
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::AskTime);
        host.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        assert!(host.read(&mut [0]).is_err(), "it asks once");
    }

    #[test]
    fn only_the_newest_health_is_reported_and_other_records_keep_their_order() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("link");
        let listener = UnixListener::bind(&path).unwrap();
        let (stop, _stopped) = mpsc::channel();
        let link =
            Link::start(move || Ok(UnixStream::connect(&path)?.into()), stop, || (), |_| (), |_| false)
                .unwrap();
        let health = |state| LinkRecord::Health(Health { state, output: String::new() });
        let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
        link.report(health(HealthState::Starting));
        link.report(LinkRecord::Ready);
        for expected in [LinkRecord::Started, health(HealthState::Starting), LinkRecord::Ready] {
            assert_eq!(next(&mut host, &mut buffer), expected);
        }
        for state in [HealthState::Healthy, HealthState::Unhealthy] {
            link.report(health(state));
            assert_eq!(next(&mut host, &mut buffer), health(state));
        }
        assert!(link.flush(LIMIT));
        drop(host);
        let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
        for expected in [LinkRecord::Started, LinkRecord::Ready, health(HealthState::Unhealthy)] {
            assert_eq!(next(&mut host, &mut buffer), expected);
        }
    }

    #[test]
    fn invalid_bytes_end_only_the_connection() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("link");
        let listener = UnixListener::bind(&path).unwrap();
        let (stop, stopped) = mpsc::channel();
        let _link =
            Link::start(move || Ok(UnixStream::connect(&path)?.into()), stop, || (), |_| (), |_| false)
                .unwrap();
        let (mut host, _) = listener.accept().unwrap();
        host.write_all(&[99, 0, 0, 0]).unwrap();
        let (mut host, mut buffer) = (listener.accept().unwrap().0, vec![]);
        assert_eq!(next(&mut host, &mut buffer), LinkRecord::Started);
        host.write_all(&LinkRecord::Stop.encode()).unwrap();
        stopped.recv_timeout(LIMIT).unwrap();
    }

    #[test]
    fn waiting_for_an_absent_host_times_out() {
        let (stop, _stopped) = mpsc::channel();
        let link = Link::start(|| Err(ErrorKind::NotFound.into()), stop, || (), |_| (), |_| false).unwrap();
        assert!(!link.flush(Duration::from_millis(20)));
    }
}
