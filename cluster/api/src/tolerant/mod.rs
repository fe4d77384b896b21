//! Reads the responses of later versions, which may have further fields and values.
//!
//! The types are strict, because requests, the log and stored data use them too. Only [`decode`] skips
//! unknown fields, and only it produces the variant `Unknown` of an enumeration. So that variant never
//! reaches the state of a node.

pub(crate) mod guest;
mod lenient;

use std::cell::Cell;
use std::sync::{Mutex, PoisonError};

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use self::lenient::Lenient;

thread_local! {
    /// Whether [`decode`] is running. Serde has no way to pass an option to a type.
    static IS_DECODING: Cell<bool> = const { Cell::new(false) };
}

/// Decodes a response, or a line of one.
///
/// # Errors
/// It is not JSON, or a known field is missing or has another type.
pub fn decode<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    // Most responses have nothing unknown, and need no tree of values.
    serde_json::from_slice(json).or_else(|_| {
        let value: Value = serde_json::from_slice(json)?;
        IS_DECODING.set(true);
        let decoded = T::deserialize(Lenient(&value));
        IS_DECODING.set(false);
        decoded
    })
}

/// Reads a value with `strict`. Within [`decode`] it uses `lenient`, and `unknown` for an unknown variant.
pub(crate) fn variant<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    strict: fn(D) -> Result<T, D::Error>,
    lenient: fn(Lenient<'_>) -> serde_json::Result<T>,
    unknown: fn(Value) -> T,
) -> Result<T, D::Error> {
    if !IS_DECODING.get() {
        return strict(deserializer);
    }
    let value = Value::deserialize(deserializer)?;
    match lenient(Lenient(&value)) {
        Err(error) if error.to_string().starts_with("unknown variant") => Ok(unknown(value)),
        other => other.map_err(D::Error::custom),
    }
}

/// Lets an enumeration in responses get further values. It needs `#[serde(remote = "Self")]`, and as its last
/// variant `#[serde(skip)] Unknown(UnknownName)`, or `Unknown(Value)` if variants have data.
macro_rules! open_enum {
    ($name:ty) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    Self::Unknown(value) => serde::Serialize::serialize(value, serializer),
                    known => Self::serialize(known, serializer),
                }
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let unknown = |value: serde_json::Value| Self::Unknown(value.into());
                $crate::tolerant::variant(
                    deserializer,
                    Self::deserialize,
                    |it| Self::deserialize(it),
                    unknown,
                )
            }
        }
    };
}
pub(crate) use open_enum;

/// A value of an enumeration that this version does not know. It is an index into the names that the process
/// has seen, so that enumerations stay small and `Copy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnknownName(u8);

static NAMES: Mutex<Vec<&'static str>> = Mutex::new(Vec::new());
const NAME_BYTES_MAX: usize = 64;

impl UnknownName {
    /// The name, or `unknown` if it is not a short word or the process has seen 255 others.
    pub fn as_str(self) -> &'static str {
        let names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
        names.get(usize::from(self.0)).copied().unwrap_or("unknown")
    }
}

impl From<Value> for UnknownName {
    fn from(value: Value) -> Self {
        let is_word =
            |name: &&str| name.len() <= NAME_BYTES_MAX && name.bytes().all(|b| b.is_ascii_graphic());
        let Some(name) = value.as_str().filter(is_word) else { return Self(u8::MAX) };
        let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
        let index = names.iter().position(|known| *known == name).unwrap_or(names.len());
        if index == names.len() && index < usize::from(u8::MAX) {
            names.push(name.to_owned().leak());
        }
        Self(u8::try_from(index).unwrap_or(u8::MAX))
    }
}

impl Serialize for UnknownName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[cfg(test)]
#[cfg(feature = "client")]
mod tests;
