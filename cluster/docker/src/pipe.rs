//! Bodies of requests and responses that are streams.

use std::io::{self, Read};
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Buf;
use futures::StreamExt;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::error::{Error, Result};
use crate::limits::Place;

pub const JSON: &str = "application/json";
pub const TAR: &str = "application/x-tar";
/// Longest pause of an upload. `docker save` prepares a large image for minutes.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// The writing side of a response.
#[derive(Clone)]
pub struct Pipe(mpsc::Sender<io::Result<Bytes>>);

/// A response whose headers are sent at once. It ends with the last clone of the pipe.
pub fn open(content_type: &'static str) -> (Pipe, Response) {
    let (send, mut receive) = mpsc::channel(8);
    let body = Body::from_stream(futures::stream::poll_fn(move |context| receive.poll_recv(context)));
    (Pipe(send), ([(CONTENT_TYPE, content_type)], body).into_response())
}

/// A response that `work` writes, as long as the client stays. After an error the client sees a broken
/// stream, so that it does not take a part for the whole.
pub fn respond<F>(content_type: &'static str, work: impl FnOnce(Pipe) -> F) -> Response
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let (pipe, response) = open(content_type);
    let work = work(pipe.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = pipe.closed() => {}
            result = work => pipe.end(result).await,
        }
    });
    response
}

impl Pipe {
    pub async fn send(&self, bytes: impl Into<Bytes>) -> io::Result<()> {
        self.0.send(Ok(bytes.into())).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Sends a line of JSON, unless the client has left.
    pub async fn line(&self, value: Value) {
        self.send(format!("{value}\n")).await.ok();
    }

    /// Reports an error in a stream of progress.
    pub async fn error_line(&self, error: &Error) {
        self.line(json!({ "errorDetail": { "message": error.message }, "error": error.message })).await;
    }

    /// Breaks the stream after an error.
    pub async fn end(&self, result: Result<()>) {
        if let Err(error) = result {
            self.0.send(Err(io::Error::other(error.message))).await.ok();
        }
    }

    pub fn is_open(&self) -> bool {
        !self.0.is_closed()
    }

    /// Returns when the client has left.
    pub async fn closed(&self) {
        self.0.closed().await;
    }
}

/// The body of a request, for a thread that may block.
pub struct Incoming {
    parts: BodyDataStream,
    part: Bytes,
    runtime: Handle,
    _place: Place,
}

impl Incoming {
    pub fn new(body: Body, place: Place) -> Self {
        Self { parts: body.into_data_stream(), part: Bytes::new(), runtime: Handle::current(), _place: place }
    }
}

impl Read for Incoming {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() {
            let next = async { tokio::time::timeout(PAUSE_MAX, self.parts.next()).await };
            let Some(part) = self.runtime.block_on(next)? else { return Ok(0) };
            self.part = part.map_err(io::Error::other)?;
        }
        (&mut self.part).reader().read(buffer)
    }
}

/// Begins `work` on a thread of its own. The futures of the command line's copies and builds are not `Send`.
pub fn on_thread<T: Send + 'static>(
    work: impl AsyncFnOnce() -> Result<T> + Send + 'static,
) -> impl Future<Output = Result<T>> + Send + 'static {
    let runtime = Handle::current();
    let thread = tokio::task::spawn_blocking(move || runtime.block_on(Box::pin(work())));
    async { thread.await.map_err(|error| Error::internal(error.to_string()))? }
}
