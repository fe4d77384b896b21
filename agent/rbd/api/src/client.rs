//! Typed calls for the agent. Each call opens its own connection, because the service may have been
//! restarted in between.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_ipc::{Connection, IpcError};

use crate::{Image, Pool, Problem, ProblemKind, Reply, Request, Space};

/// Longest time of a call. The service gives up earlier when Ceph does not answer.
const CALL_TIME_MAX: Duration = Duration::from_secs(180);
/// How long the end of a VM waits for its image to be unmapped.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(2);
/// Longest time of a call that copies or deletes a whole image.
const COPY_TIME_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Where `blixard-rbd` listens.
#[derive(Debug, Clone)]
pub struct RbdClient {
    socket: PathBuf,
}

/// A snapshot of an image. It is removed when this and its descriptors are dropped.
#[derive(Debug)]
pub struct Snapshot(Connection);

type Answer = (Reply, Vec<OwnedFd>);

impl RbdClient {
    /// A client of the service that listens at `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into() }
    }

    /// See [`Request::Check`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn check(&self, pool: &Pool) -> Result<Space, Problem> {
        match call(&self.connect()?, &Request::Check(pool.clone()), &[])? {
            (Reply::Space(space), _) => Ok(space),
            _ => Err(confused()),
        }
    }

    /// See [`Request::Size`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn size(&self, image: &Image) -> Result<u64, Problem> {
        size(&call(&self.connect()?, &Request::Size(image.clone()), &[])?)
    }

    /// See [`Request::Import`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn import(&self, image: &Image, size_bytes: u64, from: BorrowedFd) -> Result<u64, Problem> {
        size(&call(&self.connect()?, &Request::Import { image: image.clone(), size_bytes }, &[from])?)
    }

    /// See [`Request::Grow`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn grow(&self, image: &Image, size_bytes: u64) -> Result<u64, Problem> {
        size(&call(&self.connect()?, &Request::Grow { image: image.clone(), size_bytes }, &[])?)
    }

    /// See [`Request::Open`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn open(&self, image: &Image, read_only: bool) -> Result<OwnedFd, Problem> {
        device(call(&self.connect()?, &Request::Open { image: image.clone(), read_only }, &[])?)
    }

    /// See [`Request::Join`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn join(&self, image: &Image, read_only: bool) -> Result<OwnedFd, Problem> {
        device(call(&self.connect()?, &Request::Join { image: image.clone(), read_only }, &[])?)
    }

    /// See [`Request::TakeOver`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn take_over(&self, image: &Image) -> Result<(), Problem> {
        call(&self.connect()?, &Request::TakeOver(image.clone()), &[]).map(drop)
    }

    /// See [`Request::Close`]. The service continues if this gives up waiting.
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn close(&self, image: &Image) -> Result<(), Problem> {
        call(&self.connect()?, &Request::Close(image.clone()), &[]).map(drop)
    }

    /// See [`Request::Remove`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn remove(&self, image: &Image) -> Result<(), Problem> {
        call(&self.connect()?, &Request::Remove(image.clone()), &[]).map(drop)
    }

    /// See [`Request::Snapshot`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn snapshot(&self, image: &Image) -> Result<Snapshot, Problem> {
        let connection = self.connect()?;
        call(&connection, &Request::Snapshot(image.clone()), &[])?;
        Ok(Snapshot(connection))
    }

    fn connect(&self) -> Result<Connection, Problem> {
        Connection::connect(&self.socket).map_err(|error| {
            let cause = match &error {
                IpcError::Connect { source, .. } => source.to_string(),
                other => other.to_string(),
            };
            let path = self.socket.display();
            let text = format!("cannot reach blixard-rbd at {path}: {cause}; start blixard-rbd.socket");
            Problem::new(ProblemKind::Unusable, text)
        })
    }
}

impl Snapshot {
    /// See [`Request::OpenSnapshot`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn open(&self) -> Result<OwnedFd, Problem> {
        device(call(&self.0, &Request::OpenSnapshot, &[])?)
    }

    /// See [`Request::CloneSnapshot`].
    ///
    /// # Errors
    /// See [`ProblemKind`].
    pub fn clone_to(&self, image: &Image) -> Result<u64, Problem> {
        size(&call(&self.0, &Request::CloneSnapshot(image.clone()), &[])?)
    }
}

fn call(connection: &Connection, request: &Request, passed: &[BorrowedFd]) -> Result<Answer, Problem> {
    let time = match request {
        Request::Import { .. } | Request::CloneSnapshot(_) | Request::Remove(_) => COPY_TIME_MAX,
        Request::Close(_) => CLOSE_TIME_MAX,
        _ => CALL_TIME_MAX,
    };
    match connection.call(request, passed, Instant::now() + time) {
        Ok((Reply::Refused(problem), _)) => Err(problem),
        Ok(answer) => Ok(answer),
        Err(error) => Err(Problem::failed(format!("the call to blixard-rbd failed: {error}"))),
    }
}

fn size(answer: &Answer) -> Result<u64, Problem> {
    match answer {
        (Reply::Size(bytes), _) => Ok(*bytes),
        _ => Err(confused()),
    }
}

fn device(answer: Answer) -> Result<OwnedFd, Problem> {
    match answer {
        (Reply::Device, descriptors) => descriptors.into_iter().next().ok_or_else(confused),
        _ => Err(confused()),
    }
}

fn confused() -> Problem {
    Problem::failed("blixard-rbd sent a reply that does not fit the request")
}
