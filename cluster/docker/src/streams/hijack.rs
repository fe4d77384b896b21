//! The connection of `attach` and `exec`. After an upgrade it carries both directions. Otherwise the output
//! is the body of the response, and there is no input.

use std::io;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, CONTENT_TYPE, UPGRADE, USER_AGENT};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use blixard_api::client::exec::INPUT_BYTES;
use blixard_cli_base::output::terminal::DetachKeys;
use blixard_cli_base::remote::pump::{PumpError, Viewer};
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::output::OutputStream;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{Error, Result};
use crate::pipe::{self, Pipe};
use crate::version::Version;

/// How often to test whether a client that sends nothing is still there.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// docker-py loses output that arrives together with the headers, because it reads those through a buffer.
const PYTHON: (&str, Duration) = ("docker-sdk-python", Duration::from_millis(50));

/// The content type of output.
pub fn content_type(version: Version, has_frames: bool) -> &'static str {
    if has_frames && version >= Version(42) {
        "application/vnd.docker.multiplexed-stream"
    } else {
        "application/vnd.docker.raw-stream"
    }
}

/// A piece of output, with Docker's header if it `has_frames`.
pub fn piece(from: OutputStream, bytes: &[u8], has_frames: bool) -> Vec<u8> {
    if !has_frames {
        return bytes.to_vec();
    }
    let kind = [if from == OutputStream::Stdout { 1 } else { 2 }, 0, 0, 0];
    [&kind, &u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes(), bytes].concat()
}

/// What a request says about its connection.
pub struct Hijack {
    upgrade: Option<OnUpgrade>,
    version: Version,
    delay: Duration,
}

impl<S: Sync> FromRequestParts<S> for Hijack {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        let is_python =
            parts.headers.get(USER_AGENT).is_some_and(|it| it.as_bytes().starts_with(PYTHON.0.as_bytes()));
        Ok(Self {
            upgrade: parts.extensions.remove().filter(|_| parts.headers.contains_key(UPGRADE)),
            version: parts.extensions.get().copied().unwrap_or(Version::NEWEST),
            delay: if is_python { PYTHON.1 } else { Duration::ZERO },
        })
    }
}

/// Which output a client gets, and in which form.
#[derive(Debug, Clone, Copy)]
pub struct Outputs {
    pub stdout: bool,
    pub stderr: bool,
    pub has_frames: bool,
}

impl Hijack {
    /// Returns the response, and lets `work` use the connection after it.
    pub fn answer<F>(self, outputs: Outputs, work: impl FnOnce(Connection) -> F + Send + 'static) -> Response
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let content_type = content_type(self.version, outputs.has_frames);
        let Some(upgrade) = self.upgrade else {
            let (pipe, response) = pipe::open(content_type);
            tokio::spawn(work(Connection::new(None, Sink::Body(pipe), outputs, Duration::ZERO)));
            return response;
        };
        tokio::spawn(async move {
            let (read, sink) = match upgrade.await.map(|stream| tokio::io::split(TokioIo::new(stream))) {
                Ok((read, write)) => (Some(read), Sink::Upgraded(write)),
                Err(_) => (None, Sink::Closed),
            };
            work(Connection::new(read, sink, outputs, self.delay)).await;
        });
        let headers = [(CONTENT_TYPE, content_type), (CONNECTION, "Upgrade"), (UPGRADE, "tcp")];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

enum Sink {
    Upgraded(WriteHalf<TokioIo<Upgraded>>),
    Body(Pipe),
    Closed,
}

/// The connection to a client. It is closed when this is dropped.
pub struct Connection {
    read: Mutex<Option<ReadHalf<TokioIo<Upgraded>>>>,
    sink: Mutex<Sink>,
    outputs: Outputs,
    /// No output is sent before this moment.
    ready_at: Instant,
}

/// Why a client sends no more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputEnd {
    /// It has closed at least its own direction.
    Closed,
    /// The user has typed the keys.
    Detached,
}

impl Connection {
    fn new(read: Option<ReadHalf<TokioIo<Upgraded>>>, sink: Sink, outputs: Outputs, delay: Duration) -> Self {
        Self { read: read.into(), sink: sink.into(), outputs, ready_at: Instant::now() + delay }
    }

    /// Passes on the client's input, without its end. Returns when the receiver has taken all of it.
    pub async fn read(&self, frames: &mpsc::Sender<Frame>, mut keys: Option<DetachKeys>) -> InputEnd {
        let (mut read, mut buffer, mut end) =
            (self.read.lock().await, vec![0; INPUT_BYTES], InputEnd::Closed);
        while end == InputEnd::Closed
            && let Some(read) = read.as_mut()
            && let Ok(length @ 1..) = read.read(&mut buffer).await
        {
            let typed = buffer.get(..length).unwrap_or_default();
            let (bytes, has_left) =
                keys.as_mut().map_or_else(|| (typed.to_vec(), false), |it| it.feed(typed));
            if !bytes.is_empty() {
                frames.send(Frame::Stdin(bytes)).await.ok();
            }
            if has_left {
                end = InputEnd::Detached;
            }
        }
        frames.reserve_many(frames.max_capacity()).await.ok();
        end
    }

    /// Returns when the client takes no more output. Clients close their own direction long before that.
    pub async fn left(&self) {
        loop {
            let is_there = match &mut *self.sink.lock().await {
                // On a Unix socket, even an empty write fails without a reader.
                Sink::Upgraded(write) => write.write(&[]).await.is_ok(),
                Sink::Body(pipe) => pipe.is_open(),
                Sink::Closed => false,
            };
            if !is_there {
                return;
            }
            sleep(PROBE_PAUSE).await;
        }
    }

    /// Sends output, if the client has asked for its stream.
    pub async fn write(&self, from: OutputStream, bytes: &[u8]) -> io::Result<()> {
        let Outputs { stdout, stderr, has_frames } = self.outputs;
        let is_wanted = if from == OutputStream::Stdout { stdout } else { stderr };
        if !is_wanted || bytes.is_empty() {
            return Ok(());
        }
        if Instant::now() < self.ready_at {
            sleep_until(self.ready_at).await;
        }
        match &mut *self.sink.lock().await {
            Sink::Upgraded(write) => {
                write.write_all(&piece(from, bytes, has_frames)).await?;
                write.flush().await
            }
            Sink::Body(pipe) => pipe.send(piece(from, bytes, has_frames)).await,
            Sink::Closed => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    /// Reports an error. The status has been sent already, so it becomes a line of output.
    pub async fn report(&self, error: &Error) {
        let to = if self.outputs.stderr { OutputStream::Stderr } else { OutputStream::Stdout };
        self.write(to, format!("{}\r\n", error.message).as_bytes()).await.ok();
    }

    /// Closes both directions.
    pub async fn close(&self) {
        *self.sink.lock().await = Sink::Closed;
        *self.read.lock().await = None;
    }
}

impl Viewer for &Connection {
    async fn show(&mut self, from: OutputStream, bytes: &[u8]) -> Result<(), PumpError> {
        self.write(from, bytes).await.map_err(PumpError::Output)
    }
}
