//! Reads bodies of JSON within limits.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::error::Error;

/// Longest time in which a body of JSON must arrive.
const READ_TIME: Duration = Duration::from_secs(60);

/// The body of a request to the control API. An empty body counts as `{}`.
pub struct JsonBody<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = Error;

    async fn from_request(request: Request, _: &S) -> Result<Self, Error> {
        let bytes = read(request.into_body(), blixard_api::BODY_BYTES_MAX).await?;
        parse(&bytes).map(Self)
    }
}

/// Reads a whole body.
pub async fn read(body: Body, limit: usize) -> Result<Bytes, Error> {
    let read = tokio::time::timeout(READ_TIME, axum::body::to_bytes(body, limit)).await;
    let read = read.map_err(|_| Error::invalid("the body of the request did not arrive in time"))?;
    read.map_err(|_| Error::invalid(format!("the body of the request is cut off, or has over {limit} bytes")))
}

/// Parses JSON. The error names the wrong field.
pub fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let mut json = serde_json::Deserializer::from_slice(if bytes.is_empty() { b"{}" } else { bytes });
    let value = serde_path_to_error::deserialize(&mut json)
        .map_err(|error| Error::invalid(format!("the request is invalid or not supported: {error}")))?;
    json.end().map_err(|error| Error::invalid(format!("the request is not JSON: {error}")))?;
    Ok(value)
}
