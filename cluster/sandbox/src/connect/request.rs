//! Reads the messages of a request.

use std::marker::PhantomData;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::header;
use axum::http::request::Parts;
use bytes::{Buf, BytesMut};
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;

use super::error::{Code, Error};
use crate::body;

/// Longest message in bytes.
const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// A byte of flags, and the length.
const HEAD_BYTES: usize = 5;
/// The interval of keepalive messages if the client names none, and the longest one, in seconds.
const KEEPALIVE_SECONDS: u64 = 90;

/// The message of a unary call.
pub struct Unary<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for Unary<T> {
    type Rejection = Error;

    async fn from_request(request: Request, _: &S) -> Result<Self, Error> {
        check_json(&request)?;
        Ok(Self(body::parse(&body::read(request.into_body(), MESSAGE_BYTES_MAX).await?)?))
    }
}

/// The only message of a call in which the server streams.
pub struct Enveloped<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for Enveloped<T> {
    type Rejection = Error;

    async fn from_request(request: Request, _: &S) -> Result<Self, Error> {
        check_json(&request)?;
        let bytes = body::read(request.into_body(), HEAD_BYTES + MESSAGE_BYTES_MAX).await?;
        let message = take(&mut BytesMut::from(bytes))?;
        message.map(Self).ok_or_else(|| Error::invalid("the request has no complete message"))
    }
}

/// The messages of a call in which the client streams.
pub struct Messages<T> {
    body: Body,
    buffer: BytesMut,
    kind: PhantomData<fn() -> T>,
}

impl<S: Sync, T> FromRequest<S> for Messages<T> {
    type Rejection = Error;

    async fn from_request(request: Request, _: &S) -> Result<Self, Error> {
        check_json(&request)?;
        Ok(Self { body: request.into_body(), buffer: BytesMut::new(), kind: PhantomData })
    }
}

impl<T: DeserializeOwned> Messages<T> {
    /// Returns the next message, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        loop {
            if let Some(message) = take(&mut self.buffer)? {
                return Ok(Some(message));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default()),
                None if self.buffer.is_empty() => return Ok(None),
                _ => return Err(Error::invalid("the request ends within a message")),
            }
        }
    }
}

/// Takes the first message out of a buffer, if it is complete.
fn take<T: DeserializeOwned>(buffer: &mut BytesMut) -> Result<Option<T>, Error> {
    let Some(&[flags, ref length @ ..]) = buffer.first_chunk::<HEAD_BYTES>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if flags != 0 {
        return Err(Error::new(Code::Unimplemented, "Blixard does not support compressed messages"));
    }
    if length > MESSAGE_BYTES_MAX {
        return Err(Error::invalid(format!("a message has more than {MESSAGE_BYTES_MAX} bytes")));
    }
    if buffer.len() < HEAD_BYTES + length {
        return Ok(None);
    }
    buffer.advance(HEAD_BYTES);
    Ok(Some(body::parse(&buffer.split_to(length))?))
}

fn check_json(request: &Request) -> Result<(), Error> {
    let kind = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    match kind {
        Some(kind) if kind.contains("json") => Ok(()),
        _ => Err(Error::new(Code::Unimplemented, "Blixard supports only messages in JSON")),
    }
}

/// The times that the client has asked for.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// After this time the stream ends with `deadline_exceeded`.
    pub timeout: Option<Duration>,
    /// The longest silence of the stream.
    pub keepalive: Duration,
}

impl<S: Sync> FromRequestParts<S> for Timing {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        let number = |name: &str| {
            let parse = |value: &header::HeaderValue| {
                let number = value.to_str().ok().and_then(|text| text.parse::<u64>().ok());
                number.ok_or_else(|| Error::invalid(format!("the header {name} must be a whole number")))
            };
            parts.headers.get(name).map(parse).transpose()
        };
        let seconds = number("keepalive-ping-interval")?.unwrap_or(KEEPALIVE_SECONDS);
        Ok(Self {
            timeout: number("connect-timeout-ms")?.filter(|ms| *ms != 0).map(Duration::from_millis),
            keepalive: Duration::from_secs(seconds.clamp(1, KEEPALIVE_SECONDS)),
        })
    }
}
