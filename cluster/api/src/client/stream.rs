//! Responses without a fixed end: logs and watches.

use std::collections::VecDeque;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::{Body, Bytes, Incoming};
use serde::de::DeserializeOwned;

use super::error::ClientError;
use super::host::Host;
use super::transport::{self, Call};
use crate::endpoint;
use crate::retry::Pauses;
use crate::watch::{Change, Event, Kind};

/// Longest line in bytes.
pub(super) const LINE_BYTES_MAX: usize = 4 << 20;
/// A watch that receives nothing for this long is broken, because a beat is due every 15 s.
pub(super) const SILENCE: Duration = Duration::from_secs(45);
/// How long a client tries to open a broken stream again. A node restarts within this time.
pub const RECONNECT_TIME: Duration = Duration::from_secs(8);

/// Bytes of a streamed response.
pub struct ByteStream {
    host: Host,
    body: Incoming,
}

impl ByteStream {
    pub(super) fn new(host: Host, body: Incoming) -> Self {
        Self { host, body }
    }

    /// Returns the number of bytes to come, if the node has announced it.
    pub fn length(&self) -> Option<u64> {
        self.body.size_hint().exact()
    }

    /// Returns the next bytes, or `None` at the end.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            let frame = frame.map_err(|source| ClientError::Broken { host: self.host.clone(), source })?;
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
    }
}

/// Changes in order of revision. When the connection breaks, the watch reconnects and continues after the
/// last revision seen.
pub struct Watch {
    host: Host,
    after: u64,
    /// The value of `?kinds=`.
    kinds: Option<String>,
    lines: Option<Lines<Event>>,
    pauses: Pauses,
}

/// Lines of JSON.
pub(super) struct Lines<T> {
    stream: ByteStream,
    partial: Vec<u8>,
    whole: VecDeque<T>,
}

impl Watch {
    pub(super) fn new(host: Host, after: u64) -> Self {
        Self { host, after, kinds: None, lines: None, pauses: Pauses::default() }
    }

    /// Watches these kinds of resources instead of VMs.
    #[must_use]
    pub fn kinds(self, kinds: &[Kind]) -> Self {
        let names: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
        Self { kinds: Some(names.join(",")), lines: None, ..self }
    }

    /// Revision of the last change seen.
    pub fn revision(&self) -> u64 {
        self.after
    }

    /// Returns the next change. Beats and unknown kinds of changes are left out.
    ///
    /// # Errors
    /// The node refused the request, or could not be reached for about 8 s. After a 410 the node lacks some
    /// of the changes: list again and begin a new watch.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            let event = match self.step().await {
                Ok(event) => event,
                Err(error) => {
                    self.lines = None;
                    match self.pauses.within(RECONNECT_TIME, error.retry_after()) {
                        Some(pause) if error.retryable() => {
                            tokio::time::sleep(pause).await;
                            continue;
                        }
                        _ => return Err(error),
                    }
                }
            };
            self.pauses = Pauses::default();
            self.after = self.after.max(event.revision);
            if !matches!(event.change, Change::Beat | Change::Unknown(_)) {
                return Ok(event);
            }
        }
    }

    async fn step(&mut self) -> Result<Event, ClientError> {
        if self.lines.is_none() {
            let request = endpoint::Watch.at([]).query("after", [self.after]).query("kinds", &self.kinds);
            let response = transport::send(&self.host, &mut Call::of(request.parts)?).await?;
            let stream = ByteStream::new(self.host.clone(), response.into_body());
            self.lines = Some(Lines::new(stream));
        }
        let silence = ClientError::NoAnswer { host: self.host.clone(), time: SILENCE };
        match &mut self.lines {
            Some(lines) => {
                tokio::time::timeout(SILENCE, lines.next(&self.host)).await.map_err(|_| silence)?
            }
            None => Err(silence),
        }
    }
}

impl<T: DeserializeOwned> Lines<T> {
    pub(super) fn new(stream: ByteStream) -> Self {
        Self { stream, partial: Vec::new(), whole: VecDeque::new() }
    }

    /// Returns the next line. The end of the stream is an error.
    pub(super) async fn next(&mut self, host: &Host) -> Result<T, ClientError> {
        let ended = || std::io::Error::from(std::io::ErrorKind::UnexpectedEof);
        let line = self.next_or_end(host).await?;
        line.ok_or_else(|| ClientError::Connect { host: host.clone(), source: ended() })
    }

    /// Returns the next line, or `None` at the end. Empty lines are left out.
    pub(super) async fn next_or_end(&mut self, host: &Host) -> Result<Option<T>, ClientError> {
        loop {
            if let Some(event) = self.whole.pop_front() {
                return Ok(Some(event));
            }
            let Some(data) = self.stream.next().await? else { return Ok(None) };
            self.partial.extend_from_slice(&data);
            while let Some(end) = self.partial.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.partial.drain(..=end).collect();
                if line.len() == 1 {
                    continue;
                }
                let event = crate::tolerant::decode(&line)
                    .map_err(|source| ClientError::Unreadable { host: host.clone(), source })?;
                self.whole.push_back(event);
            }
            if self.partial.len() > LINE_BYTES_MAX {
                return Err(ClientError::TooLong { host: host.clone(), limit: LINE_BYTES_MAX });
            }
        }
    }
}
