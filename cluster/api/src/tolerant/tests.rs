//! Decodes what a later version may answer to each endpoint. The samples follow from the OpenAPI document.

use serde_json::{Map, json};

use super::*;
use crate::endpoint::body::*;
use crate::endpoint::{All, Endpoint, One};
use crate::vm::VmSpec;
use crate::{ApiError, Page};

/// Values of a schema with an unknown field in each object. Together they have each variant of each
/// enumeration, and an unknown one.
fn samples(document: &Value, schema: &Value) -> Vec<Value> {
    let of = |inner| samples(document, inner);
    if let Some(path) = schema["$ref"].as_str() {
        let named = document.pointer(path.trim_start_matches('#')).unwrap();
        let mut all = of(named);
        // If the name of a variant is its only field, no sample has an unknown name yet.
        if named["oneOf"].is_array() && !all[1].as_object().is_some_and(has_unknown_tag) {
            all.push(json!({"later": {"a": 1}}));
        }
        return all;
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        return choices.iter().flat_map(of).collect();
    }
    if let Some(values) = schema["enum"].as_array() {
        return values.iter().cloned().chain([json!("later")]).collect();
    }
    if let Some(parts) = schema["prefixItems"].as_array() {
        return vec![parts.iter().map(|part| of(part).remove(0)).collect()];
    }
    if schema["additionalProperties"].is_object() {
        return of(&schema["additionalProperties"]).iter().map(|value| json!({"1": value})).collect();
    }
    match schema["type"].as_str().or(schema["type"][0].as_str()) {
        Some("array") => of(&schema["items"]).iter().map(|item| json!([item])).collect(),
        Some("string") if schema["pattern"].is_string() => vec![json!("01ARZ3NDEKTSV4RRFFQ69G5FAV")],
        Some("string") => vec![json!("TEXT")],
        Some("integer" | "number") => vec![json!(1)],
        Some("boolean") => vec![json!(true)],
        Some("null") => vec![],
        _ => {
            let fields = schema["properties"].as_object().into_iter().flatten();
            let fields: Vec<_> = fields.map(|(name, field)| (name, of(field))).collect();
            let mut first: Value = fields.iter().map(|(name, values)| (*name, values[0].clone())).collect();
            first["added"] = json!({"a": [1]});
            let mut all = vec![first.clone()];
            for (name, values) in fields {
                all.extend(values.into_iter().skip(1).map(|value| {
                    let mut other = first.clone();
                    other[name] = value;
                    other
                }));
            }
            all
        }
    }
}

fn has_unknown_tag(sample: &Map<String, Value>) -> bool {
    sample.values().any(|value| value == "later")
}

fn read<T: DeserializeOwned>(sample: &Value) -> serde_json::Result<()> {
    // The document does not say which strings are addresses or ports.
    let sample = sample.to_string().replace(r#""mac":"TEXT""#, r#""mac":"52:54:00:12:34:56""#);
    let sample = sample.replace(r#""allowed_ports":{"1":["TEXT"]}"#, r#""allowed_ports":{"1":["53/udp"]}"#);
    let with = |text| decode::<T>(sample.replace("TEXT", text).as_bytes()).map(drop);
    with("192.0.2.1").or_else(|error| with("192.0.2.1:1").map_err(|_| error))
}

type Reader = fn(&Value) -> serde_json::Result<()>;

trait Body {
    const READER: Option<Reader> = None;
}

impl<T: DeserializeOwned> Body for Json<T> {
    const READER: Option<Reader> = Some(read::<T>);
}
impl<T: DeserializeOwned> Body for Lines<T> {
    const READER: Option<Reader> = Some(read::<T>);
}
impl<T: DeserializeOwned> Body for PageOf<T> {
    const READER: Option<Reader> = Some(read::<Page<T>>);
}
impl<T: DeserializeOwned> Body for ArrayOf<T> {
    const READER: Option<Reader> = Some(read::<Vec<T>>);
}
impl<T: DeserializeOwned, P: DeserializeOwned> Body for OrDryRun<T, P> {
    const READER: Option<Reader> = Some(|sample| read::<P>(sample).or_else(|_| read::<T>(sample)));
}
impl Body for Empty {
    const READER: Option<Reader> = Some(read::<Self>);
}
impl Body for Archive {}
impl Body for Disk {}
impl Body for Document {}
impl Body for Log {}
impl Body for MetricsText {}
impl Body for RawStream {}
impl Body for WebSocket {}

trait Endpoints {
    /// Returns the number of samples.
    fn check(document: &Value) -> usize;
}

impl Endpoints for () {
    fn check(_: &Value) -> usize {
        0
    }
}

impl<A: Endpoints, B: Endpoints> Endpoints for (A, B) {
    fn check(document: &Value) -> usize {
        A::check(document) + B::check(document)
    }
}

impl<E: Endpoint<Response: Body>> Endpoints for One<E> {
    fn check(document: &Value) -> usize {
        let (Some(read), declared) = (E::Response::READER, E::DECLARATION) else { return 0 };
        let responses =
            &document["paths"][declared.path][declared.method.as_str().to_lowercase()]["responses"];
        let bodies =
            ["200", "201", "202"].iter().filter_map(|status| responses[status]["content"].as_object());
        let all: Vec<_> = bodies.flatten().flat_map(|(_, body)| samples(document, &body["schema"])).collect();
        assert!(!all.is_empty(), "docs/openapi.json lacks {}", declared.name);
        for sample in &all {
            read(sample)
                .unwrap_or_else(|error| panic!("{}: {error}; see `open_enum`: {sample}", declared.name));
        }
        all.len()
    }
}

#[test]
fn every_response_may_have_unknown_fields_and_values_at_each_depth() {
    let text = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json")).unwrap();
    let document: Value = serde_json::from_slice(&text).unwrap();
    assert!(All::check(&document) > 1000);
    read::<ApiError>(&samples(&document, &document["components"]["schemas"]["ApiError"])[0]).unwrap();
}

#[test]
fn unknown_values_are_written_as_they_came_and_are_refused_outside_of_responses() {
    for (field, value) in [
        ("strategy", json!("nearest")),
        ("constraints", json!([{"key": "cores", "op": "above", "value": 4}])),
    ] {
        let text = json!({"image": "a", "placement": {field: value}}).to_string();
        assert_eq!(json!(decode::<VmSpec>(text.as_bytes()).unwrap())["placement"][field], value);
        let refusal = serde_json::from_str::<VmSpec>(&text).unwrap_err().to_string();
        assert!(refusal.starts_with("unknown variant") && !refusal.contains("`unknown`"), "{refusal}");
    }
    assert!(decode::<VmSpec>(br#"{"image": "a", "vcpus": "two"}"#).is_err());
    assert_eq!(UnknownName::from(json!("\u{1b}[2J")).as_str(), "unknown");
}
