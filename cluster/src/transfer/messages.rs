//! What transfers of whole files and of pieces share.

use std::io;
use std::time::Duration;

use blixard_agent_api::Digest;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWrite;

use crate::images::blobs::BlobStore;
use crate::images::import::FREE_BYTES_MIN;
use crate::raft::peer::frame::{self, Kind};

/// Longest wait for the next part.
pub(super) const PART_MAX: Duration = Duration::from_secs(10);

/// A request for content.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Begin {
    /// Digest of the content.
    pub digest: Digest,
    /// Asks for pieces of content of this size, instead of the whole. Older members ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pieces_of_bytes: Option<u64>,
}

/// The end of a transfer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum End {
    /// All of the content was sent.
    Whole,
    /// The member does not have the content.
    Missing,
    /// It sends pieces to too many others.
    Busy,
}

pub(super) fn wrong(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

pub(super) async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(PART_MAX, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

pub(super) async fn send_request(stream: &mut (impl AsyncWrite + Unpin), begin: &Begin) -> io::Result<()> {
    in_time(frame::write(stream, Kind::ContentBegin, 0, &serde_json::to_vec(begin)?)).await
}

/// Makes room for this many bytes, or fails.
pub(super) async fn check_room(blobs: &BlobStore, bytes: u64) -> io::Result<()> {
    blobs.make_room(bytes.saturating_add(FREE_BYTES_MIN)).await;
    let free = blobs.free_bytes().unwrap_or(u64::MAX);
    if free < bytes.saturating_add(FREE_BYTES_MIN) {
        let text =
            format!("{free} free bytes are too few for {bytes} bytes and the room that must stay free");
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }
    Ok(())
}
