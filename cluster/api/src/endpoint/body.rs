//! The kinds of bodies that requests and responses have.

use std::marker::PhantomData;

use serde::{Deserialize, Serialize};

use crate::Page;

/// A request without a body.
pub struct NoBody;

/// A request that needs no body. One that is sent only counts for the idempotency key.
pub struct IgnoredBody;

/// A `T` as JSON.
pub struct Json<T>(PhantomData<T>);

/// A `T` as JSON, or nothing for its default.
pub struct OptionalJson<T>(PhantomData<T>);

/// A [`Page`] of `T` as JSON.
pub struct PageOf<T>(PhantomData<T>);

/// An array of `T` as JSON.
pub struct ArrayOf<T>(PhantomData<T>);

/// One `T` as JSON on each line.
pub struct Lines<T>(PhantomData<T>);

/// A JSON merge patch (RFC 7396) of the `name`, `spec` and `attachments` of a VM.
pub struct VmPatch;

/// Bytes, with the same limit as JSON.
pub struct Binary;

/// Bytes that the node processes while they arrive.
pub struct Upload;

/// A tar.
pub struct Archive;

/// A raw disk.
pub struct Disk;

/// The output of a VM as text, or over a WebSocket if the request is a handshake.
pub struct Log;

/// Metrics in the format that the client accepts.
pub struct MetricsText;

/// A JSON object without a schema.
pub struct Document;

/// The connection becomes a stream of bytes in both directions.
pub struct RawStream;

/// The connection becomes a WebSocket with the messages of [`crate::websocket`].
pub struct WebSocket;

/// The JSON value `{}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {}

/// The result of a request that may be a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum OrDryRun<T, P> {
    /// The change was made.
    Done(T),
    /// What the change would do.
    DryRun(P),
}

/// A body that is one JSON value.
pub trait JsonBody {
    /// The value.
    type Value;
}

impl<T> JsonBody for Json<T> {
    type Value = T;
}

impl<T> JsonBody for OptionalJson<T> {
    type Value = T;
}

impl<T> JsonBody for PageOf<T> {
    type Value = Page<T>;
}

impl<T> JsonBody for ArrayOf<T> {
    type Value = Vec<T>;
}

impl JsonBody for VmPatch {
    type Value = serde_json::Value;
}

impl JsonBody for Empty {
    type Value = Self;
}

impl<T, P> JsonBody for OrDryRun<T, P> {
    type Value = Self;
}
