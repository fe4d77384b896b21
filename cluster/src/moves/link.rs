//! The connections from the source of a move to its target. Each begins with an [`Opening`], which the target
//! confirms or refuses. They are separate, so that disks, memory and Raft never wait for each other.

use std::io;

use blixard_agent_api::moves::MoveRequest;
use blixard_api::{MoveId, StandbyId};
use futures::FutureExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::Failure;
use crate::raft::Consensus;
use crate::raft::peer::Stream;
use crate::raft::peer::frame::{self, Kind};
use crate::state::NodeId;

/// Bytes of memory that are passed on at once.
const RELAY_BYTES: usize = 256 << 10;
/// How often a connection is tried. Each try takes at most 2 s.
const CONNECT_TRIES: u32 = 10;

/// A connection between the two nodes.
pub(super) type Link = Box<dyn Stream>;

/// The first message of a connection.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Opening {
    pub id: MoveId,
    /// The source's revision of the state. The target may be behind.
    pub revision: u64,
    pub purpose: Purpose,
}

/// What a connection carries.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Purpose {
    /// [`MoveRequest`]s for the target's agent, each with a `Result<(), Failure>`.
    Requests,
    /// One `Result<(), Failure>`: the target can no longer take the group, or has taken it over.
    Outcome,
    /// A `Result<bool, Failure>`: whether the standby copies have at least this cut, and will be the parts.
    /// If so, the source sends `()` after `Prepare`, and gets a `Result<Vec<VmId>, Failure>` with their
    /// disks.
    Copies { standby: StandbyId, token: u64, cut: u64 },
    /// The stream between the two VMMs.
    Memory,
    /// NBD for a part of the manifest.
    Part { part: u32, is_log: bool },
    /// The archive of a shared volume, and one `Result<String, Failure>` with the digest of its copy.
    Archive { part: u32 },
    /// One `Result<String, Failure>` with the digest of a part.
    Digest { part: u32, size: u64 },
}

/// The target of a move, as the source reaches it.
#[derive(Clone)]
pub(super) struct Target {
    pub consensus: Consensus,
    pub id: MoveId,
    pub node: NodeId,
    pub name: String,
}

impl Target {
    /// Returns when the target has confirmed the connection. That takes as long as its agent is not ready.
    pub async fn open(&self, purpose: Purpose) -> Result<Link, Failure> {
        let revision = self.consensus.replica().state().revision();
        let opened = async {
            let mut link = self.connect().await?;
            send(&mut link, &Opening { id: self.id, revision, purpose }).await?;
            Ok::<Link, io::Error>(link)
        };
        let unreachable = |error| Failure::other(format!("node {} cannot be reached: {error}", self.name));
        let mut link = opened.await.map_err(unreachable)?;
        self.answer::<()>(&mut link).await?;
        Ok(link)
    }

    /// A handshake can time out on a busy host or link, which must not cost all that was copied so far.
    async fn connect(&self) -> io::Result<Link> {
        for _ in 1..CONNECT_TRIES {
            match self.consensus.connect_to(self.node).await {
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
                connected => return connected,
            }
        }
        self.consensus.connect_to(self.node).await
    }

    /// Sends a request on a connection for [`Purpose::Requests`], and waits until it is done.
    pub async fn ask(&self, link: &mut Link, request: &MoveRequest) -> Result<(), Failure> {
        send(link, request).await.map_err(|error| self.broken(&error))?;
        self.answer(link).await
    }

    pub async fn answer<T: DeserializeOwned>(
        &self,
        link: &mut (impl AsyncRead + Unpin),
    ) -> Result<T, Failure> {
        receive::<Result<T, Failure>>(link).await.map_err(|error| self.broken(&error))?
    }

    pub fn broken(&self, error: &io::Error) -> Failure {
        Failure::other(match error.kind() {
            io::ErrorKind::UnexpectedEof => format!("the connection to node {} was closed", self.name),
            _ => format!("the connection to node {} has failed: {error}", self.name),
        })
    }
}

pub(super) async fn send(link: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    frame::write(link, Kind::Move, 0, &json).await
}

pub(super) async fn receive<T: DeserializeOwned>(link: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let frame = frame::read(link).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(serde_json::from_slice(&frame.content)?)
}

/// Passes bytes on without delay, and then the end of the stream. `passed` gets their numbers.
pub(super) async fn relay(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    passed: impl Fn(u64),
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(RELAY_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        // TLS returns one record at a time, so this takes what else has arrived.
        let mut more = Ok(1);
        while buffer.len() < RELAY_BYTES && matches!(more, Ok(1..)) {
            more = from.read_buf(&mut buffer).now_or_never().unwrap_or(Ok(0));
        }
        passed(buffer.len() as u64);
        to.write_all(&buffer).await?;
        to.flush().await?;
        buffer.clear();
        // A VMM that refuses exits right after its answer, which must still arrive.
        more?;
    }
    to.shutdown().await
}
