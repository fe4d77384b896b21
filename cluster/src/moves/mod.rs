//! Carries out moves of VMs and volumes. The nodes carry all bytes; agents only open disks and sockets.
//!
//! * `source`: drives a move from its description to the handover
//! * `target`: serves the connections of the source
//! * `link`: these connections, and their messages
//! * `pacing`: decides when the guest is paused or slowed; pure
//! * [`nbd`]: copies and verifies disks and files; `archive`: the files of shared volumes
//! * `outcome`: what the reports of agents and the health of nodes mean for moves; pure

mod archive;
mod link;
pub mod nbd;
pub(crate) mod outcome;
mod pacing;
pub(crate) mod source;
pub(crate) mod target;
#[cfg(test)]
pub(crate) mod testing;

use std::fmt::Display;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::moves::{MoveReply, MoveRequest};
use blixard_agent_api::{AgentError, ProblemKind};
use blixard_api::MoveId;
use blixard_api::moves::MoveFailure;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::time::Instant;

use crate::errors::chain;
use crate::host::Agent;
use crate::raft::Consensus;
use crate::state::moves::MoveRecord;

/// First and longest pause before an agent that is not ready is asked again.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(250));
/// Longest wait for an agent that is not ready. It may fetch a large image, or wait for another move.
const READY_MAX: Duration = Duration::from_secs(3600);
/// Largest log in bytes. Agents keep theirs much smaller.
const LOG_BYTES_MAX: u64 = 64 << 20;

/// Why a move fails, in words for its user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Failure {
    kind: MoveFailure,
    reason: String,
    /// The target has refused the move. If that was its VMM, it ends afterwards.
    #[serde(skip)]
    is_refusal: bool,
}

impl Failure {
    fn new(kind: MoveFailure, reason: impl Display) -> Self {
        Self { kind, reason: reason.to_string(), is_refusal: false }
    }

    fn other(reason: impl Display) -> Self {
        Self::new(MoveFailure::Other, reason)
    }

    /// Whether it names a cause. Other failures, such as a closed connection, may only follow from one.
    fn names_cause(&self) -> bool {
        self.is_refusal || self.kind != MoveFailure::Other
    }
}

/// The requests about one move to the agent of this host.
#[derive(Clone)]
struct MoveAgent {
    agent: Arc<dyn Agent>,
    id: MoveId,
    /// Name of this node.
    node: String,
}

impl MoveAgent {
    /// Asks once. `what` completes "cannot …" in the reason of a failure.
    async fn ask(&self, what: &str, request: MoveRequest) -> Result<MoveReply, Failure> {
        let reply = self.agent.move_request(self.id, request).await;
        reply.map(|(reply, _)| reply).map_err(|error| self.failure(what, &error))
    }

    /// Asks until the agent is ready.
    async fn wait(&self, what: &str, request: MoveRequest) -> Result<(MoveReply, Option<OwnedFd>), Failure> {
        let (deadline, mut pause) = (Instant::now() + READY_MAX, ASK_AGAIN.0);
        loop {
            match self.agent.move_request(self.id, request.clone()).await {
                Err(AgentError::Refused(it))
                    if it.kind == ProblemKind::NotNow && Instant::now() < deadline =>
                {
                    tokio::time::sleep(pause).await;
                    pause = (pause * 3 / 2).min(ASK_AGAIN.1);
                }
                reply => return reply.map_err(|error| self.failure(what, &error)),
            }
        }
    }

    async fn open(&self, what: &str, request: MoveRequest) -> Result<OwnedFd, Failure> {
        self.wait(what, request).await?.1.ok_or_else(|| self.confused(what))
    }

    /// Opens the socket of a VMM.
    async fn socket(&self, what: &str, request: MoveRequest) -> Result<UnixStream, Failure> {
        let socket = std::os::unix::net::UnixStream::from(self.open(what, request).await?);
        let socket = socket.set_nonblocking(true).and_then(|()| UnixStream::from_std(socket));
        socket.map_err(|error| self.cannot(what, error))
    }

    fn failure(&self, what: &str, error: &AgentError) -> Failure {
        match error {
            AgentError::Refused(problem) if problem.kind == ProblemKind::NoRoom => {
                Failure { kind: MoveFailure::NoRoom, ..self.cannot(what, &problem.message) }
            }
            AgentError::Refused(problem) if problem.kind == ProblemKind::UnfitProcessor => {
                Failure { kind: MoveFailure::Incompatible, ..self.cannot(what, &problem.message) }
            }
            AgentError::Refused(problem) => self.cannot(what, &problem.message),
            _ => self.cannot(what, chain(error)),
        }
    }

    fn confused(&self, what: &str) -> Failure {
        self.failure(what, &AgentError::Confused)
    }

    fn cannot(&self, what: &str, cause: impl Display) -> Failure {
        Failure::other(format!("node {} cannot {what}: {cause}", self.node))
    }
}

/// The record of a move as this node knows it.
fn record_of(consensus: &Consensus, id: MoveId) -> Option<Arc<MoveRecord>> {
    consensus.replica().state().move_record(id).cloned()
}

/// Waits until the record of a move no longer passes `holds`, or is gone.
async fn as_long_as(consensus: &Consensus, id: MoveId, holds: impl Fn(&MoveRecord) -> bool) {
    let mut revisions = consensus.replica().revisions();
    loop {
        revisions.mark_unchanged();
        let still = record_of(consensus, id).is_some_and(|record| holds(&record));
        if !still || revisions.changed().await.is_err() {
            return;
        }
    }
}
