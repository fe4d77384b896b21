//! Frames on a connection between nodes: length (4 bytes, little-endian, without itself), kind (1),
//! number (8), content.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::telemetry::meters::{PEER_BYTES, PEER_MESSAGES};

/// Largest frame in bytes: the largest batch of entries that openraft sends, or a part of a snapshot.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Bytes of frames that are collected before they are written.
const WRITE_BYTES_MAX: usize = 256 << 10;
/// Bytes of kind and number.
const HEAD: usize = 9;

/// What a frame is about. The first frame of a connection says what the connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An append request, or its answer.
    Append,
    /// A question, as JSON, or its answer.
    Call,
    /// The beginning of a snapshot: [`super::snapshot::Begin`] as JSON.
    SnapshotBegin,
    /// A part of a snapshot, with whole records.
    SnapshotPart,
    /// The end of a snapshot, or the answer to it.
    SnapshotEnd,
    /// A request for content.
    ContentBegin,
    /// A part of the content.
    ContentPart,
    /// The end of the content, or the reply that there is none.
    ContentEnd,
    /// Further hashes and pieces that a member has of the content, as JSON.
    ContentOffer,
    /// A request for bytes of the content. Its number is their offset. Its content is their length, and the
    /// microseconds for which the last answer has waited in a queue.
    ContentWant,
    /// HTTP/1.1 follows instead of frames.
    Requests,
    /// Comes before all other frames. Its number is the incarnation of the cluster to which the
    /// connecting node belongs.
    Greeting,
    /// A request to be rebuilt, or the answer to it: [`super::super::rebuild::RebuildReply`] as JSON.
    Rebuild,
    /// A message between the source and the target of a move, as JSON.
    Move,
    /// A message between the source and the standby of a copy of disks.
    Standby,
}

impl Kind {
    fn byte(self) -> u8 {
        match self {
            Self::Append => 1,
            Self::Call => 2,
            Self::SnapshotBegin => 3,
            Self::SnapshotPart => 4,
            Self::SnapshotEnd => 5,
            Self::ContentBegin => 6,
            Self::ContentPart => 7,
            Self::ContentEnd => 8,
            Self::Requests => 9,
            Self::Rebuild => 10,
            Self::Greeting => 11,
            Self::Move => 12,
            Self::ContentOffer => 13,
            Self::ContentWant => 14,
            Self::Standby => 15,
        }
    }

    /// Counts a frame of this kind with this length.
    fn count(self, direction: &str, length: usize) {
        let kind = match self {
            Self::Append => "append",
            Self::Call => "call",
            Self::SnapshotBegin | Self::SnapshotPart | Self::SnapshotEnd => "snapshot",
            Self::ContentBegin | Self::ContentPart | Self::ContentEnd => "content",
            Self::ContentOffer | Self::ContentWant => "content",
            Self::Requests => "requests",
            Self::Rebuild => "rebuild",
            Self::Greeting => "greeting",
            Self::Move => "move",
            Self::Standby => "standby",
        };
        PEER_MESSAGES.add(&[direction, kind], 1);
        PEER_BYTES.add(&[direction, kind], length as u64);
    }

    fn of(byte: u8) -> Option<Self> {
        let of_raft = [Self::Append, Self::Call, Self::SnapshotBegin, Self::SnapshotPart, Self::SnapshotEnd];
        let others = [Self::ContentBegin, Self::ContentPart, Self::ContentEnd, Self::Requests, Self::Rebuild];
        let newer = [Self::Greeting, Self::Move, Self::ContentOffer, Self::ContentWant, Self::Standby];
        of_raft.into_iter().chain(others).chain(newer).find(|kind| kind.byte() == byte)
    }
}

/// A frame.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    /// What it is about.
    pub kind: Kind,
    /// Chosen by the member that asks. The answer has the same number.
    pub number: u64,
    /// The content.
    pub content: Vec<u8>,
}

fn wrong(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Appends a frame to `out`. `fill` appends its content.
///
/// # Errors
/// `fill` fails, or the frame is too large.
pub fn put(
    out: &mut Vec<u8>,
    kind: Kind,
    number: u64,
    fill: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    let begin = out.len();
    out.extend_from_slice(&[0; 4]);
    out.push(kind.byte());
    out.extend_from_slice(&number.to_le_bytes());
    fill(out)?;
    let length = out.len().saturating_sub(begin).saturating_sub(4);
    if length > FRAME_BYTES_MAX {
        return Err(wrong(format!("a frame of {length} bytes is too large: the limit is {FRAME_BYTES_MAX}")));
    }
    kind.count("sent", length);
    let length = u32::try_from(length).map_err(io::Error::other)?.to_le_bytes();
    for (to, from) in out.iter_mut().skip(begin).zip(length) {
        *to = from;
    }
    Ok(())
}

/// The next frame; `None` when the other end closed the connection between two frames.
///
/// # Errors
/// The connection broke, or the received bytes are no frame.
pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Frame>> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    };
    let length = usize::try_from(u32::from_le_bytes(length)).map_err(io::Error::other)?;
    let content = length.checked_sub(HEAD).filter(|_| length <= FRAME_BYTES_MAX);
    let content = content.ok_or_else(|| wrong(format!("invalid length: a frame of {length} bytes")))?;
    let byte = stream.read_u8().await?;
    let kind = Kind::of(byte).ok_or_else(|| wrong(format!("a frame of the unknown kind {byte}")))?;
    let number = stream.read_u64_le().await?;
    // Allocate memory for what has arrived, not for what was announced.
    let mut bytes = Vec::with_capacity(content.min(64 << 10));
    let limit = u64::try_from(content).map_err(io::Error::other)?;
    stream.take(limit).read_to_end(&mut bytes).await?;
    if bytes.len() != content {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    kind.count("received", length);
    Ok(Some(Frame { kind, number, content: bytes }))
}

/// Sends one frame.
///
/// # Errors
/// The connection broke, or the frame is too large.
pub async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    kind: Kind,
    number: u64,
    content: &[u8],
) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(content.len().saturating_add(HEAD).saturating_add(4));
    put(&mut bytes, kind, number, |out| {
        out.extend_from_slice(content);
        Ok(())
    })?;
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// Sends encoded frames until the senders of `queue` are gone. Frames that wait are sent together.
///
/// # Errors
/// The connection broke.
pub(super) async fn write_queued(
    mut queue: mpsc::Receiver<Vec<u8>>,
    mut stream: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    while let Some(mut bytes) = queue.recv().await {
        while bytes.len() < WRITE_BYTES_MAX {
            let Ok(more) = queue.try_recv() else { break };
            bytes.extend_from_slice(&more);
        }
        stream.write_all(&bytes).await?;
        stream.flush().await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_are_read_in_order() {
        let (mut ours, mut theirs) = tokio::io::duplex(1 << 20);
        write(&mut ours, Kind::Append, 1, b"one").await.unwrap();
        write(&mut ours, Kind::Call, u64::MAX, b"").await.unwrap();
        drop(ours);
        let first = read(&mut theirs).await.unwrap().unwrap();
        assert_eq!(first, Frame { kind: Kind::Append, number: 1, content: b"one".to_vec() });
        let second = read(&mut theirs).await.unwrap().unwrap();
        assert_eq!(second, Frame { kind: Kind::Call, number: u64::MAX, content: vec![] });
        assert_eq!(read(&mut theirs).await.unwrap(), None);
    }

    #[tokio::test]
    async fn invalid_frames_are_refused_with_the_reason() {
        let cases: [(&[u8], &str); 4] = [
            (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "542393671 bytes"),
            (&[8, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0], "a frame of 8 bytes"),
            (&[9, 0, 0, 0, 77, 0, 0, 0, 0, 0, 0, 0, 0], "unknown kind 77"),
            (&[10, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0], "end of file"),
        ];
        for (bytes, reason) in cases {
            let (mut ours, mut theirs) = tokio::io::duplex(1 << 10);
            ours.write_all(bytes).await.unwrap();
            drop(ours);
            let error = read(&mut theirs).await.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
