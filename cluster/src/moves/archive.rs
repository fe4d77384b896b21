//! The archive in which the files of a shared volume move. Only the helpers of the agents know its format.
//! The target verifies its copy by packing it again, because equal files give equal archives.
//!
//! On the link, each piece follows its length, and an empty piece is the end. The source does not close its
//! direction instead, because firewalls forget a half-closed connection before a long verification ends.

use std::io;

use blixard_agent_api::moves::MoveRequest;
use blixard_agent_api::{AgentError, Problem};
use ring::digest::{Context, SHA256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;

use super::link::{Link, send};
use super::{Failure, MoveAgent};
use crate::disk::buffer::PIECE;
use crate::disk::checksum;

/// Completes "cannot …" in the failures of the target.
pub(super) const STORE: &str = "store the files of a shared volume";
/// Longest answer of an agent in bytes.
const ANSWER_BYTES_MAX: u64 = 64 << 10;

/// Reads an archive in pieces, and computes its digest.
pub(super) struct Archive {
    socket: UnixStream,
    piece: Vec<u8>,
    digest: Context,
}

impl Archive {
    pub fn new(socket: UnixStream) -> Self {
        Self { socket, piece: Vec::with_capacity(PIECE), digest: Context::new(&SHA256) }
    }

    /// The next piece. All but the last one have the same length, which the digest relies on.
    pub async fn next(&mut self) -> io::Result<Option<&[u8]>> {
        self.piece.clear();
        if (&mut self.socket).take(PIECE as u64).read_to_end(&mut self.piece).await? == 0 {
            return Ok(None);
        }
        self.digest.update(&checksum(&self.piece).to_be_bytes());
        Ok(Some(&self.piece))
    }

    /// The digest of the pieces that were read.
    pub fn digest(self) -> String {
        blixard_util::hex::of(self.digest.finish().as_ref())
    }
}

/// Sends a piece of an archive to the target.
pub(super) async fn send_piece(link: &mut (impl AsyncWrite + Unpin), piece: &[u8]) -> io::Result<()> {
    link.write_u64(piece.len() as u64).await?;
    link.write_all(piece).await?;
    link.flush().await
}

/// Passes an archive from the source on to the agent's socket, and answers with the digest of the copy.
pub(super) async fn receive(agent: &MoveAgent, part: u32, link: Link, socket: UnixStream) -> io::Result<()> {
    let (answer, mut to_agent) = socket.into_split();
    let (mut archive, mut to_source) = tokio::io::split(link);
    let forth = async {
        let mut piece = Vec::new();
        while let length @ 1.. = archive.read_u64().await? {
            let length = usize::try_from(length).ok().filter(|length| *length <= PIECE);
            piece.resize(length.ok_or(io::ErrorKind::InvalidData)?, 0);
            archive.read_exact(&mut piece).await?;
            // A helper that fails stops reading. A reset of the connection would discard its reason.
            to_agent.write_all(&piece).await.ok();
        }
        to_agent.shutdown().await.ok();
        Ok(())
    };
    let back = async { send(&mut to_source, &digest_of_copy(agent, part, answer).await).await };
    tokio::try_join!(forth, back).map(drop)
}

async fn digest_of_copy(
    agent: &MoveAgent,
    part: u32,
    answer: impl AsyncRead + Unpin,
) -> Result<String, Failure> {
    let mut text = Vec::new();
    // If the helper has not read everything, an error follows the answer.
    answer.take(ANSWER_BYTES_MAX).read_to_end(&mut text).await.ok();
    let stored: Result<(), Problem> =
        serde_json::from_slice(&text).map_err(|_| agent.cannot(STORE, "its agent has ended"))?;
    stored.map_err(|problem| agent.failure(STORE, &AgentError::Refused(problem)))?;
    let what = "read its copy";
    let mut copy = Archive::new(agent.socket(what, MoveRequest::ReadBack { part }).await?);
    while copy.next().await.map_err(|error| agent.cannot(what, error))?.is_some() {}
    Ok(copy.digest())
}
