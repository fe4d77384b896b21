//! Transfers a snapshot to another member: a beginning, parts with whole records, an end, and the answer.
//! Neither side has more than one part of it in memory.

use std::future::Future;
use std::io;
use std::path::Path;
use std::time::Duration;

use openraft::errors::ReplicationClosed;
use openraft::raft::SnapshotResponse;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

use super::frame::{self, Kind};
use crate::snapshot_data::{SnapshotData, Spool};
use crate::storage::blocking;
use crate::types::{SnapshotMeta, Types, Vote};

/// Number of bytes after which a part is sent.
const PART_BYTES: usize = 256 << 10;
/// Largest snapshot that is accepted, in bytes.
const SNAPSHOT_BYTES_MAX: u64 = 4 << 30;
/// Longest wait for the next part.
const PART_MAX: Duration = Duration::from_secs(10);
/// Longest wait for the answer while the other member stores the records.
const STORE_MAX: Duration = Duration::from_secs(120);

/// The beginning of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct Begin {
    /// Vote of the sender, as leader.
    pub vote: Vote,
    /// What the snapshot holds.
    pub meta: SnapshotMeta,
}

/// The receiver's answer.
#[derive(Debug, Serialize, Deserialize)]
pub enum Installed {
    /// The snapshot is installed, or was not needed.
    Done(SnapshotResponse<Types>),
    /// The snapshot was not installed, for this reason.
    Failed(String),
}

fn timed_out<T>(result: Result<io::Result<T>, tokio::time::error::Elapsed>) -> io::Result<T> {
    result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Writes a snapshot.
pub(super) async fn put(
    stream: &mut (impl AsyncWrite + Unpin),
    begin: &Begin,
    data: SnapshotData,
) -> io::Result<()> {
    // Reading a part is quick, so nothing else is done meanwhile. Each read takes the view and returns it.
    let read = |data: SnapshotData, after: Option<String>| {
        blocking(move || {
            let part = data.part(after.as_deref(), PART_BYTES)?;
            Ok((data, part))
        })
    };
    let head = serde_json::to_vec(begin)?;
    timed_out(tokio::time::timeout(PART_MAX, frame::write(stream, Kind::SnapshotBegin, 0, &head)).await)?;
    let mut next = read(data, None).await?;
    while let (data, Some((part, last))) = next {
        let sent = frame::write(stream, Kind::SnapshotPart, 0, &part);
        timed_out(tokio::time::timeout(PART_MAX, sent).await)?;
        next = read(data, Some(last)).await?;
    }
    frame::write(stream, Kind::SnapshotEnd, 0, &[]).await
}

/// Sends a snapshot and returns the receiver's answer.
pub(super) async fn send(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    begin: &Begin,
    data: SnapshotData,
    cancel: impl Future<Output = ReplicationClosed>,
) -> io::Result<Result<Installed, ReplicationClosed>> {
    let exchange = async {
        put(stream, begin, data).await?;
        let answer = timed_out(tokio::time::timeout(STORE_MAX, frame::read(stream)).await)?;
        let answer = answer.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionReset))?;
        Ok(serde_json::from_slice(&answer.content)?)
    };
    tokio::select! {
        biased;
        result = exchange => result.map(Ok),
        closed = cancel => Ok(Err(closed)),
    }
}

/// Receives the parts of a snapshot into one file in `folder`.
pub async fn receive(stream: &mut (impl AsyncRead + Unpin), folder: &Path) -> io::Result<SnapshotData> {
    let mut spool = Spool::new(folder)?;
    let mut length = 0_u64;
    loop {
        let part = timed_out(tokio::time::timeout(PART_MAX, frame::read(stream)).await)?;
        let part = part.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        match part.kind {
            Kind::SnapshotPart => {
                length = length.saturating_add(u64::try_from(part.content.len()).unwrap_or(u64::MAX));
                if length > SNAPSHOT_BYTES_MAX {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "the snapshot is too large"));
                }
                spool = blocking(move || spool.add(part.content).map(|()| spool)).await?;
            }
            Kind::SnapshotEnd => {
                return Ok(SnapshotData::Spool(spool));
            }
            other => {
                let text = format!("unexpected frame within a snapshot: {other:?}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
        }
    }
}
