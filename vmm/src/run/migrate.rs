//! Live migration by hand: `blixard-vmm migrate`, and the socket of `run --incoming`. Only memory and state
//! move, so both VMMs must have the same disk files.

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{self, Reply};
use blixard_vmm_api::migration::{Answer, Progress, Request, THROTTLE_PERCENT_MAX};

use crate::connection::Client;
use crate::open;

/// The VM is paused when the last round took no longer than this.
const PAUSE_GOAL: Duration = Duration::from_millis(20);
/// After this many rounds the VM is paused in any case.
const ROUNDS_MAX: u32 = 30;
/// How long the target may take to listen.
const CONNECT_TIME: Duration = Duration::from_secs(10);

/// The identity of all moves of the front end.
pub fn id() -> VmId {
    VmId::from_u128(1)
}

/// Waits for the sender at `path`.
pub fn accept(path: &str) -> io::Result<OwnedFd> {
    Ok(UnixListener::from(open::listen(path, libc::SOCK_STREAM)?).accept()?.0.into())
}

fn connect(path: &str) -> io::Result<UnixStream> {
    let end = Instant::now() + CONNECT_TIME;
    loop {
        match UnixStream::connect(path) {
            Err(_) if Instant::now() < end => std::thread::sleep(Duration::from_millis(10)),
            result => return result,
        }
    }
}

struct Migration {
    source: Client,
    answers: BufReader<UnixStream>,
}

/// Moves the VM with the socket `control` to the VMM that listens at `socket`, and ends the source.
///
/// # Errors
/// Says what went wrong, for people.
pub fn migrate(to: &mut dyn Write, control: &str, socket: &str, checksum: bool) -> Result<(), String> {
    let source = Client::connect(control).map_err(|error| format!("{control}: {error}"))?;
    let stream = connect(socket).map_err(|error| format!("{socket}: {error}"))?;
    let (fd, begin) = (stream.as_raw_fd(), Instant::now());
    let mut migration = Migration { source, answers: BufReader::new(stream) };
    migration.ask(Request::Begin { id: id() }, &[fd])?;
    // The target runs as soon as it has the VM, so a sealed source stays paused unless the target refuses.
    let cancel = |migration: &Migration| drop(migration.ask(Request::Cancel, &[]));
    migration.copy_ahead().inspect_err(|_| cancel(&migration))?;
    let paused = Instant::now();
    migration.ask(Request::Finish { checksum }, &[]).inspect_err(|_| cancel(&migration))?;
    if let Answer::Refused { reason, .. } = migration.answer()? {
        cancel(&migration);
        return Err(reason);
    }
    let (pause_us, total_us) = (paused.elapsed().as_micros(), begin.elapsed().as_micros());
    let Progress { round, sent_bytes, .. } = migration.ask(Request::Status, &[])?;
    // The reply may not arrive.
    drop(migration.source.ask(&control::Request::Kill, &[]));
    writeln!(to, "rounds {round}\nsent_bytes {sent_bytes}\ntotal_us {total_us}\npause_us {pause_us}")
        .map_err(|error| error.to_string())
}

impl Migration {
    fn ask(&self, request: Request, beside: &[RawFd]) -> Result<Progress, String> {
        match self.source.ask(&control::Request::Migrate(request), beside) {
            Ok((Reply::Migrating(Progress { failure: Some(reason), .. }) | Reply::Refused { reason }, _)) => {
                Err(reason)
            }
            Ok((Reply::Migrating(progress), _)) => Ok(progress),
            Ok((other, _)) => Err(format!("unexpected reply to a migration request: {other:?}")),
            Err(error) => Err(format!("cannot reach the source: {error}")),
        }
    }

    fn answer(&mut self) -> Result<Answer, String> {
        let mut line = String::new();
        let read = self.answers.read_line(&mut line).and_then(|_| Ok(serde_json::from_str(&line)?));
        read.map_err(|error| format!("cannot read the answer of the target: {error}"))
    }

    fn await_consent(&mut self) -> Result<(), String> {
        match self.answer()? {
            Answer::Refused { reason, .. } => Err(reason),
            _ => Ok(()),
        }
    }

    /// Sends rounds until one is short. Each round that is not much smaller than the one before halves the
    /// time of the vCPUs.
    fn copy_ahead(&mut self) -> Result<(), String> {
        self.await_consent()?;
        let (mut before, mut percent) = (u64::MAX, 0);
        for _ in 0..ROUNDS_MAX {
            let begin = Instant::now();
            let queued = self.ask(Request::Round, &[])?.queued_bytes;
            self.await_consent()?;
            if begin.elapsed() <= PAUSE_GOAL {
                break;
            }
            if queued > before - before / 4 {
                percent = (50 + percent / 2).min(THROTTLE_PERCENT_MAX);
                self.ask(Request::Throttle { percent }, &[])?;
            }
            before = queued;
        }
        Ok(())
    }
}
