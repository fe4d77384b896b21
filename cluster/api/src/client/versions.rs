//! Changes a whole value without losing the fields that only a later version knows.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::transport::{self, Call};
use super::{Client, ClientError};
use crate::endpoint::Request;
use crate::endpoint::body::{Json, NoBody};
use crate::tolerant;
use crate::update::{difference, merge};

/// A value that is read, changed and written back whole. It keeps the fields that this version does not know.
pub(super) struct Edited<T> {
    pub value: T,
    before: Value,
    whole: Value,
}

impl<T: Serialize> Edited<T> {
    pub fn is_changed(&self) -> bool {
        json!(self.value) != self.before
    }

    /// Makes the value the body of a request.
    pub fn put<O>(&self, request: Request<Json<T>, O>) -> Request<NoBody, O> {
        let mut whole = self.whole.clone();
        merge(&mut whole, difference(&self.before, &json!(self.value)));
        request.json_in_place(&whole)
    }
}

impl Client {
    /// Reads the part of a response at a JSON pointer, to change it.
    pub(super) async fn edit<T: Serialize + DeserializeOwned, O>(
        &self,
        request: Request<NoBody, O>,
        pointer: &str,
    ) -> Result<Edited<T>, ClientError> {
        let response: Value =
            transport::json(&self.host, self.send(&mut Call::of(request.parts)?).await?).await?;
        let whole = response.pointer(pointer).cloned().unwrap_or_else(|| json!({}));
        let value: T = tolerant::decode(whole.to_string().as_bytes())
            .map_err(|source| ClientError::Unreadable { host: self.host.clone(), source })?;
        Ok(Edited { before: json!(value), value, whole })
    }
}
