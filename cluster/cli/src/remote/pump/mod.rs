//! Exec frames between this process and the guest's init: sends the input with backpressure, shows the output
//! as it arrives, and ends with one exit code.

use std::io;

use blixard_api::client::exec::{self, INPUT_BYTES, ReceiveError, Received};
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::{Frame, Refusal};
use blixard_vmm_api::output::OutputStream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

/// An exec stream that did not end with an exit.
#[derive(Debug, thiserror::Error)]
pub enum PumpError {
    /// The stream broke, or the VM violated the protocol.
    #[error(transparent)]
    Stream(#[from] ReceiveError),
    /// The request is too long for a frame.
    #[error("the command and its environment are too long")]
    TooLong,
    /// The guest refused.
    #[error("the VM refused: {0}")]
    Refused(Refusal),
    /// The output could not be written on this host.
    #[error("cannot write the output")]
    Output(#[source] io::Error),
}

/// Sends the `first` frame, then `input` and `events`, and calls `show` with all output until the exit.
pub async fn converse(
    stream: impl AsyncRead + AsyncWrite,
    first: &Frame,
    input: Option<impl AsyncRead + Unpin>,
    mut events: mpsc::Receiver<Frame>,
    show: impl AsyncFnMut(OutputStream, &[u8]) -> Result<(), PumpError>,
) -> Result<WorkloadExit, PumpError> {
    let start = exec::encode(first).ok_or(PumpError::TooLong)?;
    let (read, mut write) = tokio::io::split(stream);
    let sending = async {
        write.write_all(&start).await?;
        write.flush().await?;
        send_input(&mut write, input, &mut events).await
    };
    let receiving = receive(read, show);
    tokio::pin!(sending, receiving);
    tokio::select! {
        result = &mut receiving => return result,
        // Sending ends when the command has ended or the connection broke. Output that the guest sent before
        // still counts.
        _ = &mut sending => {}
    }
    receiving.await
}

async fn send_input(
    write: &mut (impl AsyncWrite + Unpin),
    mut input: Option<impl AsyncRead + Unpin>,
    events: &mut mpsc::Receiver<Frame>,
) -> io::Result<()> {
    let mut buffer = vec![0; INPUT_BYTES];
    let mut more_events = true;
    loop {
        let frame = match &mut input {
            Some(reader) => tokio::select! {
                event = events.recv(), if more_events => event,
                read = reader.read(&mut buffer) => {
                    // A read error counts as the end of the input.
                    let length = read.unwrap_or(0);
                    if length == 0 {
                        input = None;
                    }
                    Some(Frame::Stdin(buffer.get(..length).unwrap_or_default().to_vec()))
                }
            },
            None if more_events => events.recv().await,
            None => std::future::pending().await,
        };
        match frame {
            Some(frame) => exec::send(write, &frame).await?,
            None => more_events = false,
        }
    }
}

async fn receive(
    mut read: impl AsyncRead + Unpin,
    mut show: impl AsyncFnMut(OutputStream, &[u8]) -> Result<(), PumpError>,
) -> Result<WorkloadExit, PumpError> {
    loop {
        match exec::receive(&mut read).await? {
            Received::Stdout(bytes) => show(OutputStream::Stdout, &bytes).await?,
            Received::Stderr(bytes) => show(OutputStream::Stderr, &bytes).await?,
            Received::Exit(exit) => return Ok(exit),
            Received::Refused(reason) => return Err(PumpError::Refused(reason)),
        }
    }
}

/// Writes output of the guest at once.
///
/// # Errors
/// [`PumpError::Output`]
pub async fn show(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), PumpError> {
    to.write_all(bytes).await.map_err(PumpError::Output)?;
    to.flush().await.map_err(PumpError::Output)
}

#[cfg(test)]
mod tests;
