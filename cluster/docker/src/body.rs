//! Bodies of requests in JSON.

use axum::extract::{FromRequest, Request};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{Error, Result};

/// Above the largest request that a node accepts.
const BYTES_MAX: usize = 4 << 20;

/// A body, whatever its content type says. An empty one counts as `{}`. Go writes `null` for empty lists and
/// maps, so such members count as absent.
pub struct Body<T>(pub T);

impl<T: DeserializeOwned, S: Sync> FromRequest<S> for Body<T> {
    type Rejection = Error;

    async fn from_request(request: Request, _: &S) -> Result<Self> {
        let invalid = |error: &dyn std::fmt::Display| Error::invalid(format!("invalid JSON: {error}"));
        let bytes = axum::body::to_bytes(request.into_body(), BYTES_MAX).await.map_err(|it| invalid(&it))?;
        let bytes = if bytes.trim_ascii().is_empty() { b"{}".as_slice() } else { &bytes };
        let mut value: Value = serde_json::from_slice(bytes).map_err(|it| invalid(&it))?;
        drop_nulls(&mut value);
        serde_path_to_error::deserialize(value).map(Self).map_err(|it| invalid(&it))
    }
}

fn drop_nulls(value: &mut Value) {
    match value {
        Value::Null => *value = Value::Object(serde_json::Map::new()),
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        Value::Object(members) => {
            // In these maps the key alone has a meaning.
            for (_, map) in members.iter_mut().filter(|(name, _)| KEYED.contains(&name.as_str())) {
                map.as_object_mut().into_iter().flat_map(|map| map.values_mut()).for_each(|value| {
                    if value.is_null() {
                        drop_nulls(value);
                    }
                });
            }
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(drop_nulls);
        }
        _ => {}
    }
}

const KEYED: [&str; 3] = ["EndpointsConfig", "ExposedPorts", "Volumes"];
