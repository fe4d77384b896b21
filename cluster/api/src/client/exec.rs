//! The frames of an exec stream, from the side of the client.

use std::io;

use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::{self, Frame, NotAFrame};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Most bytes of standard input in one frame.
pub const INPUT_BYTES: usize = 64 << 10;

/// What a guest sends about a command.
#[derive(Debug)]
pub enum Received {
    /// A part of its standard output.
    Stdout(Vec<u8>),
    /// A part of its standard error.
    Stderr(Vec<u8>),
    /// It has ended.
    Exit(WorkloadExit),
    /// The guest does not run it, for this reason.
    Refused(frame::Refusal),
}

/// Why no frame was received.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The connection ended without saying how the command ended.
    #[error("the connection to the VM ended before the command did")]
    Lost(#[source] io::Error),
    /// The guest sent something that is no frame, or a frame that only hosts send.
    #[error("the VM sent an invalid frame")]
    Invalid(#[from] NotAFrame),
}

/// Returns the bytes of a frame, or `None` if it is too long.
pub fn encode(frame: &Frame) -> Option<Vec<u8>> {
    frame.encode(|request| serde_json::to_vec(request).ok())
}

/// Sends a frame at once.
///
/// # Errors
/// The frame is too long, or the connection has broken.
pub async fn send(write: &mut (impl AsyncWrite + Unpin), frame: &Frame) -> io::Result<()> {
    let too_long = || io::Error::new(io::ErrorKind::InvalidInput, "the command is too long");
    write.write_all(&encode(frame).ok_or_else(too_long)?).await?;
    write.flush().await
}

/// Waits for the next frame. If the call is dropped before it returns, later ones may fail.
///
/// # Errors
/// See [`ReceiveError`].
pub async fn receive(read: &mut (impl AsyncRead + Unpin)) -> Result<Received, ReceiveError> {
    let mut header = [0; frame::HEADER];
    read.read_exact(&mut header).await.map_err(ReceiveError::Lost)?;
    let (kind, length) = frame::decode_header(header)?;
    let mut payload = vec![0; length];
    read.read_exact(&mut payload).await.map_err(ReceiveError::Lost)?;
    // The guest never sends a request, so there is no decoder for one.
    match Frame::decode(kind, payload, |_| None)? {
        Frame::Stdout(bytes) => Ok(Received::Stdout(bytes)),
        Frame::Stderr(bytes) => Ok(Received::Stderr(bytes)),
        Frame::Exit(exit) => Ok(Received::Exit(exit)),
        Frame::Refused(reason) => Ok(Received::Refused(reason)),
        _ => Err(NotAFrame { kind, length: u32::try_from(length).unwrap_or(u32::MAX) }.into()),
    }
}
