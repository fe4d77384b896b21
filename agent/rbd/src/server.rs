//! Serves the agent. Each connection has a thread, so a pool that does not answer holds up no other request.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_ipc::{Connection, IpcError, Listener, Message, Threads};
use blixard_rbd_api::{Image, Pool, Problem, ProblemKind, Reply, Request};

use crate::ceph::Ceph;
use crate::check::Checks;
use crate::devices::Devices;
use crate::images::{self, Snapshot};
use crate::mapping::Access;

/// Largest request in bytes.
const REQUEST_BYTES_MAX: usize = 4096;
/// How long the agent may take to read a reply.
const REPLY_TIME_MAX: Duration = Duration::from_secs(10);

/// What all connections share.
#[derive(Debug)]
pub struct Server {
    devices: Arc<Devices>,
    checks: Checks,
    timeout: Duration,
}

impl Server {
    /// A server with these devices. `timeout` is [`Ceph::timeout`].
    pub fn new(devices: Arc<Devices>, timeout: Duration) -> Arc<Self> {
        Arc::new(Self { devices, checks: Checks::default(), timeout })
    }

    /// Serves the connections of the user `agent_uid`.
    ///
    /// # Errors
    /// The listener has failed.
    pub fn serve(self: &Arc<Self>, listener: &Listener, agent_uid: u32) -> Result<(), IpcError> {
        let threads = Threads::new("connection");
        loop {
            let connection = listener.accept()?;
            if !connection.peer().is_ok_and(|peer| peer.uid == agent_uid) {
                tracing::warn!("refused a connection that is not the agent's");
                continue;
            }
            let server = Arc::clone(self);
            let serve = move || {
                let mut snapshot = None;
                if let Err(error) = server.converse(&connection, &mut snapshot) {
                    tracing::debug!(%error, "connection ended");
                }
                if let Some(volume) = snapshot.map(|snapshot: Snapshot| snapshot.of.clone()) {
                    images::tidy(&server.devices, &volume);
                }
            };
            if let Err(error) = threads.run(serve) {
                tracing::warn!(%error, "cannot start a thread for a connection");
            }
        }
    }

    fn converse(&self, connection: &Connection, snapshot: &mut Option<Snapshot>) -> Result<(), IpcError> {
        while let Some(message) = connection.receive(REQUEST_BYTES_MAX, None)? {
            let (reply, device) =
                self.handle(message, snapshot).unwrap_or_else(|it| (Reply::Refused(it), None));
            let passed: Vec<BorrowedFd> = device.iter().map(AsFd::as_fd).collect();
            connection.send(&reply, &passed, Instant::now() + REPLY_TIME_MAX)?;
        }
        Ok(())
    }

    fn handle(
        &self,
        message: Message,
        snapshot: &mut Option<Snapshot>,
    ) -> Result<(Reply, Option<File>), Problem> {
        let request: Request = message.decode().map_err(|error| Problem::failed(error.to_string()))?;
        let result = self.carry_out(&request, message, snapshot);
        if let Some(pool) = pool_of(&request)
            && result.as_ref().is_err_and(|problem| problem.kind == ProblemKind::Unusable)
        {
            self.checks.doubt(pool);
        }
        result
    }

    fn carry_out(
        &self,
        request: &Request,
        message: Message,
        snapshot: &mut Option<Snapshot>,
    ) -> Result<(Reply, Option<File>), Problem> {
        let devices = self.devices.as_ref();
        let no_snapshot = || Problem::failed("this connection has no snapshot");
        let reply = match request {
            Request::Check(pool) => {
                pool.check().map_err(unusable)?;
                Reply::Space(self.checks.check(devices, Ceph { pool, timeout: self.timeout })?)
            }
            Request::Size(image) => Reply::Size(images::size(devices, valid(image)?)?),
            Request::Import { image, size_bytes } => {
                let from = message.descriptors.into_iter().next().map(File::from);
                let from = from.ok_or_else(|| Problem::failed("the content is missing"))?;
                Reply::Size(images::import(devices, valid(image)?, *size_bytes, &from)?)
            }
            Request::Grow { image, size_bytes } => {
                Reply::Size(images::grow(devices, valid(image)?, *size_bytes)?)
            }
            Request::Open { image, read_only } => {
                let access = if *read_only { Access::Read } else { Access::Write };
                return Ok((Reply::Device, Some(devices.open(valid(image)?, &image.name(), access)?)));
            }
            Request::Join { image, read_only } => {
                let access = if *read_only { Access::Read } else { Access::Write };
                return Ok((Reply::Device, Some(devices.join(valid(image)?, access)?)));
            }
            Request::TakeOver(image) => devices.take_over(valid(image)?).map(|()| Reply::Done)?,
            Request::Close(image) => devices.close(valid(image)?).map(|_| Reply::Done)?,
            Request::Remove(image) => images::remove(devices, valid(image)?).map(|()| Reply::Done)?,
            Request::Snapshot(image) => {
                *snapshot = Some(Snapshot::take(devices, valid(image)?)?);
                Reply::Done
            }
            Request::OpenSnapshot => {
                return Ok((Reply::Device, Some(snapshot.as_ref().ok_or_else(no_snapshot)?.open(devices)?)));
            }
            Request::CloneSnapshot(image) => {
                Reply::Size(snapshot.as_ref().ok_or_else(no_snapshot)?.clone_to(devices, valid(image)?)?)
            }
        };
        Ok((reply, None))
    }
}

/// The pool of a request that does what the trial does.
fn pool_of(request: &Request) -> Option<&Pool> {
    match request {
        Request::Import { image, .. } | Request::Open { image, .. } | Request::Join { image, .. } => {
            Some(&image.pool)
        }
        _ => None,
    }
}

fn valid(image: &Image) -> Result<&Image, Problem> {
    image.check().map(|()| image).map_err(unusable)
}

fn unusable(message: String) -> Problem {
    Problem::new(ProblemKind::Unusable, message)
}
