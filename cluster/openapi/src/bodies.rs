//! The media types and schemas of the kinds of bodies.

use blixard_api::endpoint::body::*;
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::patch;
use crate::schemas::{Schemas, array, binary, either, empty, one, page, plain};

const JSON: &str = "application/json";
const BYTES: &str = "application/octet-stream";

/// A kind of body.
pub trait Described {
    /// Whether a request must have it.
    const IS_REQUIRED: bool = true;

    /// The schema for each media type, if the document shows a body.
    fn content(_: &mut Schemas) -> Option<Value> {
        None
    }

    /// The same for the status 201.
    fn created(schemas: &mut Schemas) -> Option<Value> {
        Self::content(schemas)
    }
}

fn content(media: &[&str], schema: &Value) -> Option<Value> {
    Some(media.iter().map(|media| (*media, json!({ "schema": schema }))).collect())
}

impl Described for NoBody {}
impl Described for IgnoredBody {}
impl Described for RawStream {}
impl Described for WebSocket {}

impl<T: ToSchema> Described for Json<T> {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        content(&[JSON], &one::<T>(schemas))
    }
}

impl<T: ToSchema> Described for OptionalJson<T> {
    const IS_REQUIRED: bool = false;

    fn content(schemas: &mut Schemas) -> Option<Value> {
        content(&[JSON], &one::<T>(schemas))
    }
}

impl<T: ToSchema> Described for PageOf<T> {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        content(&[JSON], &page::<T>(schemas))
    }
}

impl<T: ToSchema> Described for ArrayOf<T> {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        content(&[JSON], &array::<T>(schemas))
    }
}

impl Described for Empty {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        content(&[JSON], &empty(schemas))
    }
}

impl<T: ToSchema, P: ToSchema> Described for OrDryRun<T, P> {
    fn created(schemas: &mut Schemas) -> Option<Value> {
        Json::<T>::content(schemas)
    }

    fn content(schemas: &mut Schemas) -> Option<Value> {
        content(&[JSON], &either::<T, P>(schemas))
    }
}

/// The schema is that of one line.
impl<T: ToSchema> Described for Lines<T> {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        content(&["application/x-ndjson"], &one::<T>(schemas))
    }
}

impl Described for VmPatch {
    fn content(schemas: &mut Schemas) -> Option<Value> {
        content(&["application/merge-patch+json"], &patch::vm(schemas))
    }
}

impl Described for Binary {
    fn content(_: &mut Schemas) -> Option<Value> {
        content(&[BYTES], &binary())
    }
}

impl Described for Upload {
    fn content(_: &mut Schemas) -> Option<Value> {
        content(&[BYTES], &binary())
    }
}

impl Described for Disk {
    fn content(_: &mut Schemas) -> Option<Value> {
        content(&[BYTES], &binary())
    }
}

impl Described for Archive {
    fn content(_: &mut Schemas) -> Option<Value> {
        content(&["application/x-tar"], &binary())
    }
}

impl Described for Log {
    fn content(_: &mut Schemas) -> Option<Value> {
        content(&["text/plain"], &plain())
    }
}

impl Described for MetricsText {
    fn content(_: &mut Schemas) -> Option<Value> {
        content(&["text/plain", "application/openmetrics-text"], &plain())
    }
}

impl Described for Document {
    fn content(_: &mut Schemas) -> Option<Value> {
        content(&[JSON], &json!({ "type": "object" }))
    }
}
