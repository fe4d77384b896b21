//! Bodies of requests in JSON.

use std::sync::Arc;

use axum::extract::{FromRequest, Request};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::gateway::Gateway;
use crate::limits::Place;

/// Above the largest request that a node accepts.
const BYTES_MAX: usize = 4 << 20;
/// A parsed value can take a hundred times the memory of its text.
const VALUES_MAX: usize = 20_000;

/// A body, whatever its content type says. An empty one counts as `{}`. Go writes `null` for empty lists and
/// maps, so such members count as absent. A handler keeps the place until it returns.
pub struct Body<T>(pub T, pub Place);

impl<T: DeserializeOwned> FromRequest<Arc<Gateway>> for Body<T> {
    type Rejection = Error;

    async fn from_request(request: Request, gateway: &Arc<Gateway>) -> Result<Self> {
        let place = gateway.limits.body().await;
        let invalid = |error: &dyn std::fmt::Display| Error::invalid(format!("invalid JSON: {error}"));
        let bytes = axum::body::to_bytes(request.into_body(), BYTES_MAX).await.map_err(|it| invalid(&it))?;
        let bytes = if bytes.trim_ascii().is_empty() { b"{}".as_slice() } else { &bytes };
        if count_values(bytes) > VALUES_MAX {
            return Err(Error::invalid(format!("the request has more than {VALUES_MAX} values")));
        }
        let mut value: Value = serde_json::from_slice(bytes).map_err(|it| invalid(&it))?;
        drop_nulls(&mut value);
        serde_path_to_error::deserialize(value).map(|it| Self(it, place)).map_err(|it| invalid(&it))
    }
}

/// Each value of a list or an object follows one of three signs outside strings.
fn count_values(json: &[u8]) -> usize {
    let (mut bytes, mut is_text, mut count) = (json.iter(), false, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_text = !is_text,
            b'{' | b'[' | b',' if !is_text => count += 1,
            _ => {}
        }
    }
    count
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
