//! The frames of one stream to a guest's init.

use std::io::ErrorKind;
use std::pin::Pin;
use std::task::{Context, Waker};

use blixard_vmm_api::guest::frame::{Frame, HEADER, RefusalCode, decode_header};
use blixard_vmm_api::guest::processes::{Attached, Failure, FailureKind, Reply, Request};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::ProcessError;
use crate::client::Stream;

/// The error for a frame that does not answer the request.
pub const UNEXPECTED: ProcessError = ProcessError::Protocol("an unexpected frame");
/// Most characters of a message of the guest.
const MESSAGE_MAX: usize = 1024;
/// Room for one read. A frame that is longer enlarges the buffer.
const READ_BYTES: usize = 16 << 10;

pub struct Link {
    stream: Stream,
    inbox: Vec<u8>,
    bytes_read: usize,
}

pub fn frame(request: &Request) -> Frame {
    Frame::Process(serde_json::to_vec(request).unwrap_or_default())
}

fn shortened(message: &str) -> String {
    message.chars().take(MESSAGE_MAX).collect()
}

impl Link {
    /// Sends the first request.
    pub async fn begin(stream: Stream, request: &Request) -> Result<Self, ProcessError> {
        let mut link = Self { stream, inbox: vec![], bytes_read: 0 };
        link.send_or_explain(&frame(request)).await?;
        Ok(link)
    }

    pub fn bytes_read(&self) -> usize {
        self.bytes_read
    }

    pub async fn send(&mut self, frame: &Frame) -> Result<(), ProcessError> {
        let too_long = || Failure::new(FailureKind::Invalid, "the command and its environment are too long");
        let bytes = frame.encode(|_| None).ok_or_else(too_long)?;
        self.stream.write_all(&bytes).await.map_err(ProcessError::Lost)?;
        self.stream.flush().await.map_err(ProcessError::Lost)
    }

    /// Sends a frame. If the guest has closed the stream, returns the reason that it gave.
    pub async fn send_or_explain(&mut self, frame: &Frame) -> Result<(), ProcessError> {
        match self.send(frame).await {
            Err(lost @ ProcessError::Lost(_)) => Err(self.reply().await.err().unwrap_or(lost)),
            sent => sent,
        }
    }

    /// Sends a short request if that is possible without waiting.
    pub fn try_send(&mut self, request: &Request) {
        let bytes = frame(request).encode(|_| None).unwrap_or_default();
        let mut context = Context::from_waker(Waker::noop());
        let _full = Pin::new(&mut self.stream).poll_write(&mut context, &bytes);
        let _full = Pin::new(&mut self.stream).poll_flush(&mut context);
    }

    /// Returns the next frame, if all of it has arrived.
    pub fn take(&mut self) -> Result<Option<Frame>, ProcessError> {
        let invalid = |_| ProcessError::Protocol("an invalid frame");
        let Some(header) = self.inbox.first_chunk() else { return Ok(None) };
        let (kind, length) = decode_header(*header).map_err(invalid)?;
        let Some(payload) = self.inbox.get(HEADER..HEADER + length) else { return Ok(None) };
        let frame = Frame::decode(kind, payload.to_vec(), |_| None).map_err(invalid)?;
        self.inbox.drain(..HEADER + length);
        Ok(Some(frame))
    }

    /// Waits for more bytes.
    pub async fn fill(&mut self) -> Result<(), ProcessError> {
        self.inbox.reserve(READ_BYTES);
        let length = self.stream.read_buf(&mut self.inbox).await.map_err(ProcessError::Lost)?;
        self.bytes_read = self.bytes_read.saturating_add(length);
        if length == 0 { Err(ProcessError::Lost(ErrorKind::UnexpectedEof.into())) } else { Ok(()) }
    }

    /// Waits for a reply that is not a refusal.
    pub async fn reply(&mut self) -> Result<Reply, ProcessError> {
        let json = loop {
            match self.take()? {
                None => self.fill().await?,
                Some(Frame::Process(json)) => break json,
                Some(Frame::Refused(reason)) if reason.code == RefusalCode::UnknownRequest => {
                    return Err(ProcessError::OldInit);
                }
                Some(Frame::Refused(reason)) => return Err(ProcessError::Busy(shortened(&reason.text))),
                Some(_) => return Err(UNEXPECTED),
            }
        };
        match serde_json::from_slice(&json).map_err(|_| ProcessError::Protocol("an invalid reply"))? {
            Reply::Failed(failure) => Err(Failure::new(failure.kind, shortened(&failure.message)).into()),
            reply => Ok(reply),
        }
    }

    pub async fn done(&mut self) -> Result<(), ProcessError> {
        if self.reply().await? == Reply::Done { Ok(()) } else { Err(UNEXPECTED) }
    }

    pub async fn attached(&mut self) -> Result<Attached, ProcessError> {
        if let Reply::Attached(attached) = self.reply().await? { Ok(attached) } else { Err(UNEXPECTED) }
    }
}
