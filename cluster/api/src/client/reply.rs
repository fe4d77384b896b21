//! What a call returns for each kind of response.

use serde::de::DeserializeOwned;

use crate::endpoint::body::{ArrayOf, Empty, IgnoredBody, Json, NoBody, OptionalJson, PageOf};
use crate::{Page, tolerant};

/// The state of a request that needs no further body.
#[diagnostic::on_unimplemented(message = "the request lacks its body: add `.json(…)` or `.bytes(…)`")]
pub trait Complete {}

impl Complete for NoBody {}
impl Complete for IgnoredBody {}
impl<T> Complete for OptionalJson<T> {}

/// A response that is read whole.
pub trait Reply {
    /// What the caller gets.
    type Value;

    /// Decodes the body.
    ///
    /// # Errors
    /// It is not of this type.
    fn decode(body: &[u8]) -> serde_json::Result<Self::Value>;

    /// Takes the cursor of the next page, if there is one.
    fn take_cursor(_: &mut Self::Value) -> Option<String> {
        None
    }

    /// Adds a later page.
    fn append(_all: &mut Self::Value, _page: Self::Value) {}
}

impl Reply for Empty {
    type Value = ();

    fn decode(_: &[u8]) -> serde_json::Result<()> {
        Ok(())
    }
}

impl<T: DeserializeOwned> Reply for Json<T> {
    type Value = T;

    fn decode(body: &[u8]) -> serde_json::Result<T> {
        tolerant::decode(body)
    }
}

impl<T: DeserializeOwned> Reply for ArrayOf<T> {
    type Value = Vec<T>;

    fn decode(body: &[u8]) -> serde_json::Result<Vec<T>> {
        tolerant::decode(body)
    }
}

impl<T: DeserializeOwned> Reply for PageOf<T> {
    type Value = Page<T>;

    fn decode(body: &[u8]) -> serde_json::Result<Page<T>> {
        tolerant::decode(body)
    }

    fn take_cursor(page: &mut Page<T>) -> Option<String> {
        page.cursor.take().filter(|_| !page.items.is_empty())
    }

    fn append(all: &mut Page<T>, page: Page<T>) {
        all.items.extend(page.items);
    }
}
