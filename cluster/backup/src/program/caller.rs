//! The connection to the node.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use blixard_backup::Progress;
use blixard_backup_api::protocol::{Event, Request};
use blixard_ipc::{Connection, IpcError, MESSAGE_BYTES_MAX, Message};
use blixard_util::errors::chain;
use blixard_util::locks::ignore_poison;
use rustix::fs::{FileType, fstat};
use serde::Serialize;

use crate::failure::Failure;

/// How long the node may take to send or to read a message. The node itself waits as long.
pub const PATIENCE: Duration = Duration::from_secs(120);

pub struct Caller {
    connection: Connection,
    /// Keeps the datagrams of two messages apart.
    sending: Mutex<()>,
}

impl Caller {
    /// `None` unless the standard input is a socket.
    pub fn at_standard_input() -> Option<Self> {
        let input = io::stdin().as_fd().try_clone_to_owned().ok()?;
        let is_socket = FileType::from_raw_mode(fstat(&input).ok()?.st_mode) == FileType::Socket;
        is_socket.then(|| Self { connection: input.into(), sending: Mutex::default() })
    }

    /// Receives a request and its descriptors.
    pub fn request(&self, deadline: Option<Instant>) -> Result<(Request, Vec<OwnedFd>), Failure> {
        // The cause could quote a secret.
        let request: Request = self.receive(deadline)?.decode().map_err(|_| Failure::other_version())?;
        let mut files = Vec::new();
        for _ in 0..request.descriptors {
            files.extend(self.receive(Some(Instant::now() + PATIENCE))?.descriptors);
        }
        Ok((request, files))
    }

    fn receive(&self, deadline: Option<Instant>) -> Result<Message, Failure> {
        let received = self.connection.receive(MESSAGE_BYTES_MAX, deadline);
        received.and_then(|message| message.ok_or(IpcError::Closed)).map_err(broken)
    }

    pub fn has_gone(&self) -> bool {
        !matches!(self.connection.receive(MESSAGE_BYTES_MAX, Some(Instant::now())), Err(IpcError::TimedOut))
    }

    fn send(&self, event: &Event<impl Serialize>, files: &[BorrowedFd]) -> Result<(), Failure> {
        let _sending = ignore_poison(self.sending.lock());
        self.connection.send(event, files, Instant::now() + PATIENCE).map_err(broken)
    }

    pub fn progress(&self, progress: &Progress) {
        let (done, total) = progress.get();
        self.send(&Event::<()>::Progress(done, total), &[]).ok();
    }

    pub fn item(&self, item: impl Serialize, files: &[BorrowedFd]) -> Result<(), Failure> {
        self.send(&Event::Item(item), files)
    }

    pub fn items(&self, items: impl IntoIterator<Item = impl Serialize>) -> Result<(), Failure> {
        items.into_iter().try_for_each(|item| self.item(item, &[]))
    }

    pub fn finish(&self, result: Result<(), Failure>) {
        self.send(&result.map_or_else(|failure| Event::<()>::Failed(failure.0), |()| Event::Done), &[]).ok();
    }
}

fn broken(error: IpcError) -> Failure {
    Failure::program(format!("blixard-backup cannot talk to the node: {}", chain(&error)))
}
