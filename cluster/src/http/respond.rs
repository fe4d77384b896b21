//! Turns the replies of operations into responses.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use blixard_api::REVISION_HEADER;
use blixard_api::endpoint::body;
use serde::Serialize;

use super::{raw_stream, websocket};
use crate::byte_stream::ByteStream;
use crate::operations::members::REQUEST_ID_HEADER;
use crate::operations::{Context, Failure, Product, Reply, conditions};

pub(super) const LINES: &str = "application/x-ndjson";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";
pub(super) const BYTES: &str = "application/octet-stream";
const JSON: &str = "application/json";
/// Initial capacity of a response body. Most responses about one object fit.
const USUAL_BYTES: usize = 1024;

/// An answer with a JSON body.
pub(super) fn json(status: StatusCode, value: &impl Serialize) -> Response {
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    match serde_json::to_writer(&mut bytes, value) {
        Ok(()) => {
            let mut response = Response::new(bytes.into());
            *response.status_mut() = status;
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
            response
        }
        Err(error) => Failure::internal(format!("cannot encode the answer: {error}")).into_response(),
    }
}

/// Adds what a reply says about its value.
pub(super) fn with_headers(reply: Reply<Response>) -> Response {
    let Reply { value: mut response, revision, version, request_id, .. } = reply;
    let headers = response.headers_mut();
    if let Some(revision) = revision {
        headers.insert(const { HeaderName::from_static(REVISION_HEADER) }, revision.into());
    }
    if let Some(Ok(etag)) = version.map(|version| HeaderValue::try_from(conditions::etag(version))) {
        headers.insert(header::ETAG, etag);
        // The body also has a status, which changes without the version.
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    if let Some(Ok(id)) = request_id.map(HeaderValue::try_from) {
        headers.insert(REQUEST_ID_HEADER, id);
    }
    response
}

/// A reply as JSON.
pub(super) fn value(mut reply: Reply<impl Serialize>) -> Response {
    let response = match reply.json.take() {
        Some(text) => (reply.status, [(header::CONTENT_TYPE, JSON)], text).into_response(),
        None => json(reply.status, &reply.value),
    };
    with_headers(reply.map(|_| response))
}

/// A reply with bytes of this media type.
pub(super) fn stream(media: &'static str, reply: Reply<ByteStream>) -> Response {
    with_headers(reply.map(|bytes| {
        let length = bytes.length().map(|length| [(header::CONTENT_LENGTH, HeaderValue::from(length))]);
        ([(header::CONTENT_TYPE, media)], length, Body::from(bytes)).into_response()
    }))
}

/// How a kind of body is sent.
pub(super) trait Respond: Product {
    /// Refuses a request that cannot get such a response, before its operation runs.
    fn accept(_: &Parts) -> Result<(), Failure> {
        Ok(())
    }

    fn respond(reply: Reply<Self::Value>, head: Parts, cx: &Context) -> Result<Response, Failure>;
}

impl<T: Serialize + Send + 'static> Respond for body::Json<T> {
    fn respond(reply: Reply<Self::Value>, _: Parts, _: &Context) -> Result<Response, Failure> {
        Ok(value(reply))
    }
}

impl<T: Serialize + Send + 'static> Respond for body::PageOf<T> {
    fn respond(reply: Reply<Self::Value>, _: Parts, _: &Context) -> Result<Response, Failure> {
        Ok(value(reply))
    }
}

impl<T: Serialize + Send + 'static> Respond for body::ArrayOf<T> {
    fn respond(reply: Reply<Self::Value>, _: Parts, _: &Context) -> Result<Response, Failure> {
        Ok(value(reply))
    }
}

impl Respond for body::Empty {
    fn respond(reply: Reply<Self::Value>, _: Parts, _: &Context) -> Result<Response, Failure> {
        Ok(value(reply))
    }
}

impl<T: Serialize + Send + 'static, P: Serialize + Send + 'static> Respond for body::OrDryRun<T, P> {
    fn respond(reply: Reply<Self::Value>, _: Parts, _: &Context) -> Result<Response, Failure> {
        Ok(value(reply))
    }
}

impl<T: Send + 'static> Respond for body::Lines<T> {
    fn respond(reply: Reply<Self::Value>, head: Parts, cx: &Context) -> Result<Response, Failure> {
        // A browser opens at most six HTTP connections to a node, for all its tabs together.
        if head.method == Method::GET && websocket::is_wanted(&head.headers) {
            return websocket::of_log(head, reply.value, cx);
        }
        Ok(stream(LINES, reply))
    }
}

impl Respond for body::Archive {
    fn respond(reply: Reply<Self::Value>, _: Parts, _: &Context) -> Result<Response, Failure> {
        Ok(stream("application/x-tar", reply))
    }
}

impl Respond for body::Disk {
    fn respond(reply: Reply<Self::Value>, _: Parts, _: &Context) -> Result<Response, Failure> {
        Ok(stream(BYTES, reply))
    }
}

impl Respond for body::Document {
    fn respond(reply: Reply<Self::Value>, _: Parts, _: &Context) -> Result<Response, Failure> {
        Ok(stream(JSON, reply.map(|text| ByteStream::Whole(text.into()))))
    }
}

impl Respond for body::MetricsText {
    fn respond(reply: Reply<Self::Value>, _: Parts, _: &Context) -> Result<Response, Failure> {
        Ok(stream(reply.value.0.content_type(), reply.map(|(_, text)| ByteStream::Whole(text))))
    }
}

impl Respond for body::Log {
    fn accept(head: &Parts) -> Result<(), Failure> {
        if websocket::is_wanted(&head.headers) {
            websocket::handshake(head)?;
        }
        Ok(())
    }

    fn respond(reply: Reply<Self::Value>, head: Parts, cx: &Context) -> Result<Response, Failure> {
        if websocket::is_wanted(&head.headers) {
            return websocket::of_log(head, reply.value, cx);
        }
        Ok(stream(TEXT, reply))
    }
}

impl Respond for body::WebSocket {
    fn accept(head: &Parts) -> Result<(), Failure> {
        websocket::handshake(head).map(drop)
    }

    fn respond(reply: Reply<Self::Value>, head: Parts, cx: &Context) -> Result<Response, Failure> {
        websocket::of_session(head, reply.value, cx)
    }
}

impl Respond for body::RawStream {
    fn accept(head: &Parts) -> Result<(), Failure> {
        raw_stream::check(head)
    }

    fn respond(reply: Reply<Self::Value>, head: Parts, cx: &Context) -> Result<Response, Failure> {
        Ok(with_headers(reply.map(|session| raw_stream::begin(head, session, cx.stop()))))
    }
}
