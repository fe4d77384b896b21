//! Reads JSON arguments, and reports all wrong fields at once.

use std::marker::PhantomData;

use blixard_api::Detail;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Failure;
use super::error::detail;

/// Maximum number of wrong fields that are reported.
const DETAILS_MAX: usize = 32;

/// Possible values of fields for which serde knows only the type.
const RANGES: &[(&str, &str)] = &[
    ("spec.vcpus", "1 to 32 are allowed"),
    ("spec.memory_mib", "at least 32, and at most the memory of a node, in MiB"),
    ("spec.disk_mib", "16 to 16777216 MiB are allowed"),
    ("grace_ms", "a number of milliseconds is needed"),
    ("id", "26 characters of Crockford base 32 (a ULID) are needed"),
    ("with", "26 characters of Crockford base 32 (a ULID) are needed"),
];

/// The argument `T` of an operation. It stays JSON until the operation reads it: the idempotency key covers
/// the text, and one failure must name both the fields that cannot be read and those that the state refuses.
pub struct Input<T>(Vec<u8>, PhantomData<fn() -> T>);

impl<T: Serialize> Input<T> {
    /// This value.
    ///
    /// # Errors
    /// 500 if it has no form in JSON.
    pub fn of(value: &T) -> Result<Self, Failure> {
        let json = serde_json::to_vec(value);
        json.map(Self::from_json)
            .map_err(|error| Failure::internal(format!("cannot encode an argument: {error}")))
    }
}

impl<T> Input<T> {
    /// What a client has sent, which may be anything.
    pub fn from_json(bytes: Vec<u8>) -> Self {
        Self(bytes, PhantomData)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl<T: DeserializeOwned> Input<T> {
    /// The value and its wrong fields, to which the operation adds those that it finds.
    pub(super) fn parse(&self) -> Result<Parsed<T>, Failure> {
        parse(&self.0)
    }

    /// The value, if no field is wrong.
    pub(super) fn value(&self) -> Result<T, Failure> {
        self.parse()?.complete()
    }

    /// The same for an argument that may be left out.
    pub(super) fn or_default(&self) -> Result<T, Failure>
    where
        T: Default,
    {
        if self.0.is_empty() { Ok(T::default()) } else { self.value() }
    }
}

/// The result of parsing. If some fields were wrong but could be left out, the value is there too, so that
/// the caller can check the other fields.
pub struct Parsed<T> {
    /// The value without the wrong fields, if it could be read.
    pub value: Option<T>,
    /// Wrong fields.
    pub details: Vec<Detail>,
}

impl<T> Parsed<T> {
    /// The value, if no field was wrong.
    ///
    /// # Errors
    /// 422.
    pub fn complete(self) -> Result<T, Failure> {
        match self.value {
            Some(value) if self.details.is_empty() => Ok(value),
            _ => Err(Failure::invalid(self.details)),
        }
    }
}

/// Reads a value from JSON text.
///
/// # Errors
/// 400 if the text is not a JSON object.
pub fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<Parsed<T>, Failure> {
    let mut json: Value = serde_json::from_slice(bytes).map_err(|error| {
        Failure::malformed(format!("the body is not valid JSON: {error}"))
            .suggest("send Content-Type: application/json")
    })?;
    if !json.is_object() {
        return Err(Failure::malformed("the body is not a JSON object"));
    }
    // Problems are reported in the order of their fields. Cedar makes serde_json keep that of the text.
    json.sort_all_objects();
    let mut details: Vec<Detail> = Vec::new();
    while details.len() < DETAILS_MAX {
        let error = match serde_path_to_error::deserialize(&json) {
            Ok(value) => return Ok(Parsed { value: Some(value), details }),
            Err(error) => error,
        };
        let path = error.path().to_string();
        let found = explain(&path, &error.inner().to_string());
        // A wrong field was removed. If it turns out to be required, it has been reported already.
        let known = details.iter().any(|d| d.field == found.field);
        let field = found.field.clone();
        if !known {
            details.push(found);
        }
        if known || !take_out(&mut json, &field) {
            break;
        }
    }
    Ok(Parsed { value: None, details })
}

/// Turns serde's error about the value at `path` into a detail.
fn explain(path: &str, text: &str) -> Detail {
    let path = if path == "." { "" } else { path };
    let inside = |name: &str| match path {
        "" => name.to_owned(),
        // The path of an unknown field already ends in its name.
        path if path == name || path.ends_with(&format!(".{name}")) => path.to_owned(),
        path => format!("{path}.{name}"),
    };
    let quoted = || text.split('`').nth(1).unwrap_or("");
    if text.starts_with("unknown field") {
        let possible = text.split_once("expected").map_or("", |(_, rest)| rest.trim_start_matches(" one of"));
        return detail(inside(quoted()), "unknown", format!("no such field; use one of{possible}"));
    }
    if text.starts_with("missing field") {
        return detail(inside(quoted()), "required", "is required");
    }
    let field = if path.is_empty() { "body" } else { path };
    let range = RANGES.iter().find(|(name, _)| *name == field).map(|(_, range)| *range);
    let number = text.starts_with("invalid value: integer") || text.starts_with("invalid value: floating");
    let code = if number { "out_of_range" } else { "bad_format" };
    detail(field, code, range.map_or_else(|| text.to_owned(), |range| format!("{range} ({text})")))
}

/// Removes the value at a dotted path from an object. Returns whether it was there.
fn take_out(json: &mut Value, path: &str) -> bool {
    let mut at = json;
    let mut steps = path.split('.').peekable();
    while let Some(step) = steps.next() {
        // If an element of a list is wrong, the whole list is removed.
        let step = step.split('[').next().unwrap_or(step);
        let Some(object) = at.as_object_mut() else { return false };
        if steps.peek().is_none() {
            return object.remove(step).is_some();
        }
        let Some(next) = object.get_mut(step) else { return false };
        at = next;
    }
    false
}

#[cfg(test)]
mod tests {
    use blixard_api::vm::CreateVm;
    use http::StatusCode;

    use super::*;

    fn wrong(json: &str) -> Vec<(String, String)> {
        let parsed: Parsed<CreateVm> = parse(json.as_bytes()).unwrap();
        parsed.details.into_iter().map(|d| (d.field, d.code)).collect()
    }

    fn pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
        list.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect()
    }

    const ID: &str = "01KAJXG0RG000000000000001A";

    #[test]
    fn an_unknown_field_is_named_with_its_path() {
        let json = format!(r#"{{"id":"{ID}","spec":{{"image":"a","cpus":2}}}}"#);
        assert_eq!(wrong(&json), pairs(&[("spec.cpus", "unknown")]));
        let json = format!(r#"{{"id":"{ID}","spec":{{"image":"a"}},"x":1}}"#);
        assert_eq!(wrong(&json), pairs(&[("x", "unknown")]));
    }

    #[test]
    fn all_wrong_fields_are_named_at_once() {
        let json =
            format!(r#"{{"id":"{ID}","spec":{{"image":"a","vcpus":10000,"memory_mib":"much","nope":1}}}}"#);
        let expected =
            [("spec.memory_mib", "bad_format"), ("spec.nope", "unknown"), ("spec.vcpus", "out_of_range")];
        let mut found = wrong(&json);
        found.sort();
        assert_eq!(found, pairs(&expected));
    }

    #[test]
    fn the_error_about_too_many_vcpus_names_the_valid_range() {
        let json = format!(r#"{{"id":"{ID}","spec":{{"image":"a","vcpus":10000}}}}"#);
        let parsed: Parsed<CreateVm> = parse(json.as_bytes()).unwrap();
        assert!(parsed.details[0].message.contains("1 to 32"), "{:?}", parsed.details);
        assert!(parsed.value.is_some(), "the rest can still be checked");
    }

    #[test]
    fn a_missing_field_and_a_bad_id_are_named() {
        assert_eq!(wrong(r#"{"id":"x","spec":{"image":"a"}}"#), pairs(&[("id", "bad_format")]));
        assert_eq!(wrong(&format!(r#"{{"id":"{ID}","spec":{{}}}}"#)), pairs(&[("spec.image", "required")]));
    }

    #[test]
    fn a_body_that_is_not_a_json_object_is_malformed() {
        for bytes in ["", "{", "[]", "7", "\u{0}"] {
            assert_eq!(parse::<CreateVm>(bytes.as_bytes()).err().unwrap().status, StatusCode::BAD_REQUEST);
        }
    }
}
