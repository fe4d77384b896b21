//! What an operation returns.

use http::StatusCode;
use serde::de::DeserializeOwned;

use super::Failure;

/// The result of an operation.
pub type Replied<T> = Result<Reply<T>, Failure>;

/// A value, and what callers may need to know about it.
#[derive(Debug)]
pub struct Reply<T> {
    /// The value.
    pub value: T,
    /// For example 201 if something was created.
    pub status: StatusCode,
    /// The revision of the state that the value was read from, or that the call has created.
    pub revision: Option<u64>,
    /// The version of the object, for the condition of a later change.
    pub version: Option<u64>,
    /// The id of the request at another node that has served it.
    pub request_id: Option<String>,
    /// The JSON from which the value was read. A newer node may have written fields that this one lacks.
    pub json: Option<String>,
}

impl<T> Reply<T> {
    /// A value that is not from one revision of the state.
    pub(crate) fn new(value: T) -> Self {
        Self { value, status: StatusCode::OK, revision: None, version: None, request_id: None, json: None }
    }

    pub(super) fn at(revision: u64, value: T) -> Self {
        Self { revision: Some(revision), ..Self::new(value) }
    }

    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub(super) fn tagged(self, version: Option<u64>) -> Self {
        Self { version, ..self }
    }

    /// The value, and the reply without it.
    pub(super) fn split(self) -> (T, Reply<()>) {
        let Self { value, status, revision, version, request_id, json: _ } = self;
        (value, Reply { value: (), status, revision, version, request_id, json: None })
    }

    /// The same reply with another value.
    pub(crate) fn map<U>(self, change: impl FnOnce(T) -> U) -> Reply<U> {
        let Self { value, status, revision, version, request_id, json: _ } = self;
        Reply { value: change(value), status, revision, version, request_id, json: None }
    }
}

impl Reply<String> {
    /// Reads the JSON of a response that was kept, or that another node has sent.
    pub(super) fn decoded<T: DeserializeOwned>(mut self) -> Replied<T> {
        let text = std::mem::take(&mut self.value);
        let value = serde_json::from_str(&text)
            .map_err(|error| Failure::unknown(format!("cannot read the response: {error}")))?;
        Ok(Reply { json: Some(text), ..self.map(|_| value) })
    }
}
