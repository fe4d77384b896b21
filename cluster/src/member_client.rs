//! Sends one HTTP request on a connection to another member. `http/internal.rs` serves it there.

use std::io;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use blixard_api::client::ReadFirst;
use bytes::Bytes;
use futures::TryStreamExt;
use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::either::Either;

use crate::byte_stream::ByteStream;
use crate::state::NodeId;

/// The connection after a response with the status 101.
pub type Upgraded = TokioIo<hyper::upgrade::Upgraded>;

/// A request to another member. It has only the headers that are added here, so a user cannot name a caller.
pub struct Question {
    head: http::request::Builder,
    body: Body,
    /// Longest wait until the response begins, if not `timeouts.request-ms`.
    pub time: Option<Duration>,
}

impl Question {
    pub fn new(method: Method, path: impl AsRef<str>) -> Self {
        // Every request needs a Host header (RFC 9112, section 3.2).
        let head = Request::builder().method(method).uri(path.as_ref()).header(header::HOST, "blixard");
        Self { head, body: Body::empty(), time: None }
    }

    /// Adds a header, if it has a value.
    pub fn header(self, name: &str, value: Option<impl ToString>) -> Self {
        let Some(value) = value else { return self };
        Self { head: self.head.header(name, value.to_string()), ..self }
    }

    pub fn body(self, body: ByteStream) -> Self {
        let length = body.length();
        Self { body: body.into(), ..self }.header("content-length", length)
    }

    pub fn within(self, time: Duration) -> Self {
        Self { time: Some(time), ..self }
    }

    /// Sends the request to the node with this number, and returns when the response begins.
    pub async fn send(
        self,
        node: NodeId,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> io::Result<MemberResponse> {
        let request = self.head.body(self.body).map_err(io::Error::other)?;
        let uploads = !request.body().is_end_stream() && !request.headers().contains_key(header::UPGRADE);
        let stream = if uploads { Either::Left(ReadFirst::new(stream)) } else { Either::Right(stream) };
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        // The connection ends with the answer, or with the stream that the answer is upgraded to.
        tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(node = node.0, "the connection of a forwarded request failed: {error}");
            }
        });
        sender.send_request(request).await.map(MemberResponse).map_err(io::Error::other)
    }
}

/// The response of another member, whose body is still to be read.
pub struct MemberResponse(Response<Incoming>);

impl MemberResponse {
    pub fn status(&self) -> StatusCode {
        self.0.status()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.0.headers().get(name)?.to_str().ok()
    }

    /// The body, unless it has more than `most` bytes.
    pub async fn bytes(self, most: usize) -> io::Result<Bytes> {
        axum::body::to_bytes(Body::new(self.0.into_body()), most).await.map_err(io::Error::other)
    }

    pub fn stream(self) -> ByteStream {
        Body::new(self.0.into_body()).into()
    }

    pub async fn upgrade(self) -> io::Result<Upgraded> {
        hyper::upgrade::on(self.0).await.map(TokioIo::new).map_err(io::Error::other)
    }
}

impl From<Body> for ByteStream {
    fn from(body: Body) -> Self {
        let length = body.size_hint().exact();
        Self::sized(body.into_data_stream().map_err(io::Error::other), length)
    }
}

impl From<ByteStream> for Body {
    fn from(stream: ByteStream) -> Self {
        match stream {
            ByteStream::Whole(bytes) => bytes.into(),
            ByteStream::Parts(parts, _) => Self::from_stream(parts),
        }
    }
}
