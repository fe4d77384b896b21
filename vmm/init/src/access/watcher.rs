//! A process that watches a folder without a client, and keeps the changes until a client fetches them. It
//! listens on an abstract socket that is named after its id, so it needs no file.

use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use blixard_copy::operation::{Answer, CHANGES_MAX, Change, Failure, FailureKind, Watch};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Uid;

use super::answers::{Answers, failure};
use super::watch::Watched;
use crate::sys;

/// Asks a watcher for its changes.
pub const FETCH: u8 = b'f';
/// Asks a watcher to end.
pub const STOP: u8 = b's';
/// The variable by which the watcher knows that it is the second process.
const IS_WATCHER: &str = "BLIXARD_IS_WATCHER";
/// Most reads of inotify before a client is served. They empty its whole queue if names are short.
const READS_MAX: usize = 256;
/// How long a watcher waits for a client that has connected.
const PATIENCE: Duration = Duration::from_secs(10);

fn address(id: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("blixard/watcher/{id}"))
}

/// Starts the watcher as a second process, because the exec stream lasts as long as the first.
pub fn start(id: &str, wanted: &Watch, answers: &mut Answers) -> Result<(), Failure> {
    let failed = |error| failure("cannot start the watcher", &error);
    if std::env::var_os(IS_WATCHER).is_some_and(|value| value == id) {
        let listener = address(id).and_then(|at| UnixListener::bind_addr(&at)).map_err(failed)?;
        let watched = Watched::begin(wanted)?;
        answers.send(&Answer::Done)?;
        Watcher { watched, changes: vec![], failure: None }.serve(listener);
        return Ok(());
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg0(blixard_copy::program::NAME).args(std::env::args_os().skip(1)).env(IS_WATCHER, id);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
    let output = command.spawn().map_err(failed)?.stdout;
    output.map_or(Ok(()), |output| answers.pass_on(output))
}

/// Sends [`FETCH`] or [`STOP`] to a watcher, and passes on its answers.
pub fn ask(id: &str, request: u8, answers: &mut Answers) -> Result<(), Failure> {
    let failed = |error: io::Error| match error.kind() {
        ErrorKind::ConnectionRefused | ErrorKind::InvalidInput => {
            Failure { kind: FailureKind::NotFound, message: format!("there is no watcher {id:?}") }
        }
        _ => failure("cannot reach the watcher", &error),
    };
    let mut watcher = address(id).and_then(|at| UnixStream::connect_addr(&at)).map_err(failed)?;
    // A watcher that refuses this user reads nothing, but it answers.
    let _refused = watcher.write_all(&[request]);
    answers.pass_on(BufReader::new(watcher))
}

struct Watcher {
    watched: Watched,
    changes: Vec<Change>,
    /// The first failure since the last fetch.
    failure: Option<Failure>,
}

impl Watcher {
    fn serve(&mut self, listener: UnixListener) {
        loop {
            let sources = [(listener.as_fd(), libc::POLLIN), (self.watched.descriptor(), libc::POLLIN)];
            let has_client = sys::poll(&sources, None).first().is_some_and(|events| *events != 0);
            // A client gets the changes that were made before it asked.
            self.collect();
            if has_client
                && let Ok((client, _)) = listener.accept()
                && let Some(mut stopping) = self.answer(client)
            {
                // The watcher is gone before the client hears of it.
                drop(listener);
                let _gone = stopping.send(&Answer::Done);
                return;
            }
        }
    }

    /// Reads the changes that have happened. The reads are limited, because the changes may never end.
    fn collect(&mut self) {
        let mut keep = |change| {
            if self.changes.len() >= CHANGES_MAX {
                let message = format!("the watcher had more than {CHANGES_MAX} changes, and dropped them");
                self.failure.get_or_insert(Failure { kind: FailureKind::Limit, message });
            } else if self.changes.last() != Some(&change) {
                self.changes.push(change);
            }
            Ok(())
        };
        let mut reads = (0..READS_MAX).map(|_| self.watched.read(&mut keep));
        if let Some(Err(failure)) = reads.find(|read| *read != Ok(true)) {
            self.failure.get_or_insert(failure);
        }
    }

    /// Serves a client. Returns it without an answer if it wants the watcher to end.
    fn answer(&mut self, mut client: UnixStream) -> Option<Answers> {
        client.set_read_timeout(Some(PATIENCE)).ok()?;
        client.set_write_timeout(Some(PATIENCE)).ok()?;
        let user = Uid::from_raw(getsockopt(&client, sockopt::PeerCredentials).ok()?.uid());
        let is_allowed = user.is_root() || user == Uid::effective();
        let mut request = [0];
        if is_allowed {
            client.read_exact(&mut request).ok()?;
        }
        let mut answers = Answers::to(OwnedFd::from(client).into());
        let last = match request {
            [FETCH] => {
                let changes = std::mem::take(&mut self.changes);
                match self.failure.take() {
                    Some(failure) => Answer::Failed(failure),
                    None => {
                        changes.into_iter().try_for_each(|one| answers.add(&Answer::Change(one))).ok()?;
                        Answer::Done
                    }
                }
            }
            [STOP] => return Some(answers),
            _ => {
                let message = "the watcher belongs to another user".into();
                Answer::Failed(Failure { kind: FailureKind::Denied, message })
            }
        };
        let _gone = answers.send(&last);
        None
    }
}
