//! Serves the node: accepts its connections, and checks the caller and the protocol number.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_agent_api::protocol::{self, Numbered};
use blixard_agent_api::{AgentError, Problem, ProblemKind, Reply, Request};
use blixard_ipc::{Connection, IpcError, Listener, MESSAGE_BYTES_MAX, Message, Threads};

use self::plans::PlanFiles;
use crate::error::{refused, sentence};
use crate::host::Host;
use crate::host::moments::Contact;
use crate::permits::Permits;
use crate::{lease, shutdown};

pub mod offers;
mod plans;
mod requests;

/// Maximum number of connections at a time: twice as many as a node has threads for requests, so that no
/// request is refused because of others. Requests that take long have limits of their own ([`Permits`] and
/// those in `requests`).
const CONNECTIONS_MAX: usize = 1024;
/// How long the node may take to read a reply.
const REPLY_TIME_MAX: Duration = Duration::from_secs(30);

/// The server.
#[derive(Debug)]
pub struct Server {
    /// Apart from the shared state, because a renewal must not wait for that.
    contact: Mutex<Contact>,
    host: Arc<Host>,
    connections: AtomicUsize,
    copies: AtomicUsize,
    volume_copies: AtomicUsize,
    examinations: AtomicUsize,
    routings: AtomicUsize,
    permits: Permits,
    /// Locked while a plan is stored, because two at once would race for the file.
    storing: Mutex<PlanFiles>,
}

/// Counts one operation until it is dropped.
struct Counted<'a>(&'a AtomicUsize);

impl<'a> Counted<'a> {
    fn take(counter: &'a AtomicUsize, most: usize) -> Option<Self> {
        let counted = Self(counter);
        (counter.fetch_add(1, Ordering::AcqRel) < most).then_some(counted)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Server {
    /// A server for this host.
    pub fn new(host: Arc<Host>) -> Arc<Self> {
        Arc::new(Self {
            host,
            contact: Mutex::default(),
            connections: AtomicUsize::new(0),
            copies: AtomicUsize::new(0),
            volume_copies: AtomicUsize::new(0),
            examinations: AtomicUsize::new(0),
            routings: AtomicUsize::new(0),
            permits: Permits::default(),
            storing: Mutex::default(),
        })
    }

    /// Accepts connections until the agent ends.
    ///
    /// # Errors
    /// Connections cannot be accepted any more.
    pub fn serve(self: &Arc<Self>, listener: &Listener) -> Result<(), IpcError> {
        let threads = Threads::new("request");
        loop {
            let connection = listener.accept()?;
            let is_node = match connection.peer() {
                Ok(peer) if peer.uid == self.host.config.node_uid => true,
                // Root may only send the request for the shutdown of the host.
                Ok(peer) if peer.uid == 0 => false,
                Ok(peer) => {
                    tracing::warn!(peer.uid, peer.pid, "refused a connection that is not the node's");
                    continue;
                }
                Err(error) => {
                    tracing::warn!(error = sentence(&error), "refused a connection whose caller is unknown");
                    continue;
                }
            };
            let server = Arc::clone(self);
            let spawned = threads.run(move || {
                let Some(_one) = Counted::take(&server.connections, CONNECTIONS_MAX) else {
                    let problem = refused(ProblemKind::Host, "too many requests at a time");
                    let reply = Numbered::new(Reply::Refused(problem));
                    let _ = connection.send(&reply, &[], Instant::now() + REPLY_TIME_MAX);
                    return;
                };
                let served = if is_node {
                    server.serve_connection(&connection)
                } else {
                    server.serve_root(&connection)
                };
                if let Err(error) = served {
                    tracing::debug!(error = sentence(&error), "connection ended");
                }
            });
            if let Err(error) = spawned {
                tracing::warn!(%error, "cannot start a thread for a connection");
            }
        }
    }

    /// Serves root, which is not the node: only the request for the shutdown of the host.
    fn serve_root(&self, connection: &Connection) -> Result<(), IpcError> {
        let Some(message) = connection.receive(MESSAGE_BYTES_MAX, Some(Instant::now() + REPLY_TIME_MAX))?
        else {
            return Ok(());
        };
        let Ok(Request::StopAll { within_ms }) = message.decode() else {
            tracing::warn!("refused a request that is not the node's");
            return Ok(());
        };
        let reply = self.stop_all(within_ms).map_or_else(Reply::Refused, |()| Reply::Done);
        connection.send(&reply, &[], Instant::now() + REPLY_TIME_MAX)
    }

    fn stop_all(&self, within_ms: u64) -> Result<(), Problem> {
        if within_ms > shutdown::WITHIN_MS_MAX {
            let most = shutdown::WITHIN_MS_MAX;
            return Err(refused(ProblemKind::Invalid, format!("at most {most} milliseconds are allowed")));
        }
        tracing::info!(within_ms, "the host shuts down: stopping all VMs");
        shutdown::stop_all(&self.host, Duration::from_millis(within_ms))
    }

    fn serve_connection(&self, connection: &Connection) -> Result<(), IpcError> {
        while let Some(message) = connection.receive(MESSAGE_BYTES_MAX, None)? {
            let node = connection.peer()?.pid;
            let answer = match protocol::open(&message) {
                Ok(Some(request)) => self.handle(request, message, node),
                Ok(None) => {
                    connection.send(
                        &self.handle_unnumbered(&message),
                        &[],
                        Instant::now() + REPLY_TIME_MAX,
                    )?;
                    continue;
                }
                Err(error) => Err(refused(ProblemKind::Invalid, sentence(&error))),
            };
            let (reply, passed) = answer.unwrap_or_else(|problem| (Reply::Refused(problem), vec![]));
            let passed: Vec<BorrowedFd> = passed.iter().map(AsFd::as_fd).collect();
            connection.send(&Numbered::new(reply), &passed, Instant::now() + REPLY_TIME_MAX)?;
        }
        Ok(())
    }

    /// Handles a message without this agent's protocol number.
    fn handle_unnumbered(&self, message: &Message) -> Reply {
        if let Ok(Request::StopAll { within_ms }) = message.decode() {
            return self.stop_all(within_ms).map_or_else(Reply::Refused, |()| Reply::Done);
        }
        // Such a node cannot renew the lease, but it repeats its request every second.
        lease::take_from_file(&self.host);
        Reply::Refused(refused(ProblemKind::NotNow, AgentError::OtherProtocol.to_string()))
    }
}

#[cfg(test)]
mod tests;
