//! Exec frames between this process and the guest's init: sends the input with backpressure, shows the output
//! as it arrives, and ends with one exit code.

use std::io;

use blixard_api::client::exec::{self, INPUT_BYTES, ReceiveError, Received};
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::{Frame, Refusal};
use blixard_vmm_api::output::OutputStream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::error::{CliError, code};

/// Most bytes that [`request`] takes from a guest.
const COLLECTED_MAX: usize = 16 << 20;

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

impl From<PumpError> for CliError {
    fn from(error: PumpError) -> Self {
        match error {
            PumpError::Output(error) => Self::Output(error),
            other => {
                let message = blixard_util::errors::chain(&other);
                Self::Vm { message, suggestion: "blixard events".into(), code: code::OWN }
            }
        }
    }
}

/// Takes the output of a guest.
pub trait Viewer {
    /// Takes one piece.
    fn show(&mut self, from: OutputStream, bytes: &[u8]) -> impl Future<Output = Result<(), PumpError>>;
}

struct Call<F>(F);

impl<F: AsyncFnMut(OutputStream, &[u8]) -> Result<(), PumpError>> Viewer for Call<F> {
    async fn show(&mut self, from: OutputStream, bytes: &[u8]) -> Result<(), PumpError> {
        (self.0)(from, bytes).await
    }
}

/// Sends the `first` frame, then `input` and `events`, and calls `show` with all output until the exit.
pub async fn converse(
    stream: impl AsyncRead + AsyncWrite,
    first: &Frame,
    input: Option<impl AsyncRead + Unpin>,
    mut events: mpsc::Receiver<Frame>,
    show: impl AsyncFnMut(OutputStream, &[u8]) -> Result<(), PumpError>,
) -> Result<WorkloadExit, PumpError> {
    exchange(stream, std::slice::from_ref(first), input, &mut events, &mut Call(show)).await
}

/// Sends one frame, and appends all standard output to `output`.
pub async fn request(
    stream: impl AsyncRead + AsyncWrite,
    frame: Frame,
    output: &mut Vec<u8>,
) -> Result<WorkloadExit, PumpError> {
    let (_events, mut events) = mpsc::channel(1);
    relay(stream, &[frame], &mut events, output).await
}

impl Viewer for Vec<u8> {
    async fn show(&mut self, from: OutputStream, bytes: &[u8]) -> Result<(), PumpError> {
        if self.len() > COLLECTED_MAX {
            return Err(PumpError::Output(io::Error::other("the VM has sent too much")));
        }
        if from == OutputStream::Stdout {
            self.extend_from_slice(bytes);
        }
        Ok(())
    }
}

/// Like [`converse`], for input that arrives as frames.
pub async fn relay(
    stream: impl AsyncRead + AsyncWrite,
    first: &[Frame],
    frames: &mut mpsc::Receiver<Frame>,
    viewer: &mut impl Viewer,
) -> Result<WorkloadExit, PumpError> {
    exchange(stream, first, None::<tokio::io::Empty>, frames, viewer).await
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite,
    first: &[Frame],
    input: Option<impl AsyncRead + Unpin>,
    events: &mut mpsc::Receiver<Frame>,
    viewer: &mut impl Viewer,
) -> Result<WorkloadExit, PumpError> {
    let start: Option<Vec<_>> = first.iter().map(exec::encode).collect();
    let start = start.ok_or(PumpError::TooLong)?.concat();
    let (read, mut write) = tokio::io::split(stream);
    let sending = async {
        write.write_all(&start).await?;
        write.flush().await?;
        send_input(&mut write, input, events).await
    };
    let receiving = receive(read, viewer);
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
    viewer: &mut impl Viewer,
) -> Result<WorkloadExit, PumpError> {
    loop {
        match exec::receive(&mut read).await? {
            Received::Stdout(bytes) => viewer.show(OutputStream::Stdout, &bytes).await?,
            Received::Stderr(bytes) => viewer.show(OutputStream::Stderr, &bytes).await?,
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
    // A flush starts a thread.
    if bytes.is_empty() {
        return Ok(());
    }
    to.write_all(bytes).await.map_err(PumpError::Output)?;
    to.flush().await.map_err(PumpError::Output)
}

#[cfg(test)]
mod tests;
