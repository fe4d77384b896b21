//! Reads JSON as the Go programs do that define the formats of images.

use std::fmt;

use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// Reads `null` as the default: Go programs write it for empty values.
pub(crate) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Reads a list of words. A single string is one word, also if it has spaces (moby, strslice.go).
pub(crate) fn words<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    match Value::deserialize(from)? {
        Value::String(word) => Ok(vec![word]),
        list => or_default(list).map_err(D::Error::custom),
    }
}

/// Reads an object whose field names may have any case, or `null` as the default. The field names of `T` must
/// be in lower case. Of two spellings of a name, the later one counts.
pub(crate) fn any_case<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    or_default(from.deserialize_any(LowerCase)?).map_err(D::Error::custom)
}

/// Changes the field names of an object to lower case. Nested objects keep theirs, which may be data.
struct LowerCase;

impl<'de> Visitor<'de> for LowerCase {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some((name, value)) = fields.next_entry::<String, Value>()? {
            object.insert(name.to_ascii_lowercase(), value);
        }
        Ok(Value::Object(object))
    }
}
