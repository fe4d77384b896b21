//! Collects the schemas that `utoipa` derives, and rewrites what generators of clients cannot use.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::Page;
use serde_json::{Map, Value, json};
use utoipa::{PartialSchema, ToSchema};

use crate::json::{elements, entries, reference, referred};
use crate::{prose, variants};

/// The named schemas of the document.
#[derive(Default)]
pub struct Schemas(BTreeMap<String, Value>);

/// A `T`.
pub fn one<T: ToSchema>(schemas: &mut Schemas) -> Value {
    let mut used = Vec::new();
    T::schemas(&mut used);
    for (name, schema) in used {
        schemas.add(&name, json!(schema));
    }
    schemas.add(&T::name(), json!(T::schema()))
}

/// An array of `T`.
pub fn array<T: ToSchema>(schemas: &mut Schemas) -> Value {
    json!({ "type": "array", "items": one::<T>(schemas) })
}

/// An `A` or a `B`.
pub fn either<A: ToSchema, B: ToSchema>(schemas: &mut Schemas) -> Value {
    json!({ "oneOf": [one::<A>(schemas), one::<B>(schemas)] })
}

/// A [`Page`] of `T`. `utoipa` would repeat the schema of `T` in it, and clients would get a second type.
pub fn page<T: ToSchema>(schemas: &mut Schemas) -> Value {
    let mut page = json!(Page::<String>::schema());
    if let Some(item) = page.pointer_mut("/properties/items/items") {
        *item = one::<T>(schemas);
    }
    schemas.add(&format!("{}Page", T::name()), page)
}

/// The body `{}`.
pub fn empty(schemas: &mut Schemas) -> Value {
    schemas.add("Empty", json!({ "type": "object", "description": "An object without fields." }))
}

/// Bytes.
pub fn binary() -> Value {
    json!({ "type": "string", "format": "binary" })
}

/// Text.
pub fn plain() -> Value {
    json!({ "type": "string" })
}

impl Schemas {
    /// Adds a schema and returns a reference to it. If two types have one name, the references to it lead
    /// nowhere, which a test reports.
    pub fn add(&mut self, name: &str, mut schema: Value) -> Value {
        tidy(&mut schema);
        let known = self.0.entry(name.to_owned()).or_insert_with(|| schema.clone());
        if *known != schema {
            *known = Value::Null;
        }
        reference(name)
    }

    /// The schema to which this one refers.
    pub fn resolve(&self, schema: &Value) -> Option<&Value> {
        self.0.get(referred(schema)?)
    }

    /// The schemas that are complete. Those in `responses` allow unknown fields, because a client that checks
    /// responses must also accept those of later releases.
    pub fn finish<'a>(self, responses: impl Iterator<Item = &'a Value>) -> BTreeMap<String, Value> {
        let mut all: BTreeMap<_, _> =
            self.0.iter().map(|(name, one)| (name.clone(), self.flat(one))).collect();
        variants::name(&mut all);
        let (mut pending, mut seen) = (Vec::new(), BTreeSet::new());
        responses.for_each(|response| references(response, &mut pending));
        while let Some(name) = pending.pop() {
            let Some(schema) = all.get_mut(&name).filter(|_| seen.insert(name)) else { continue };
            references(schema, &mut pending);
            if let Some(object) = schema.as_object_mut() {
                object.retain(|key, value| key != "additionalProperties" || *value != false);
            }
        }
        all.retain(|_, schema| !schema.is_null());
        all
    }

    /// Replaces the `allOf` of `#[serde(flatten)]` with one object, or with one for each variant of a
    /// flattened enumeration. Generators cannot combine `allOf` and `oneOf`.
    fn flat(&self, schema: &Value) -> Value {
        if schema.get("allOf").is_none() {
            return schema.clone();
        }
        let mut variants = vec![json!({})];
        for part in elements(schema, "allOf").map(|part| self.resolve(part).unwrap_or(part)) {
            let choices =
                if part.get("oneOf").is_some() { elements(part, "oneOf").collect() } else { vec![part] };
            variants = variants.iter().flat_map(|a| choices.iter().map(move |b| merged(a, b))).collect();
        }
        let mut flat = match variants.as_slice() {
            [only] => only.clone(),
            _ => json!({ "oneOf": variants }),
        };
        if let (Some(flat), Some(description)) = (flat.as_object_mut(), schema.get("description")) {
            flat.insert("description".into(), description.clone());
        }
        flat
    }
}

/// An object with the fields of both.
fn merged(a: &Value, b: &Value) -> Value {
    let properties: BTreeMap<_, _> = entries(a, "properties").chain(entries(b, "properties")).collect();
    let required: Vec<_> = elements(a, "required").chain(elements(b, "required")).collect();
    let mut object = json!({ "type": "object", "properties": properties, "required": required });
    if let (Some(object), Some(text)) =
        (object.as_object_mut(), a.get("description").or(b.get("description")))
    {
        object.insert("description".into(), text.clone());
    }
    object
}

/// Adds the names of all schemas to which a value refers.
fn references(value: &Value, names: &mut Vec<String>) {
    names.extend(referred(value).map(str::to_owned));
    match value {
        Value::Array(all) => all.iter().for_each(|value| references(value, names)),
        Value::Object(all) => all.values().for_each(|value| references(value, names)),
        _ => {}
    }
}

/// Rewrites a schema and those inside it.
fn tidy(schema: &mut Value) {
    let Some(object) = schema.as_object_mut() else { return };
    if let Some(Value::String(text)) = object.get_mut("description") {
        *text = prose::description(text);
    }
    // Keys of JSON are always strings.
    object.remove("propertyNames");
    // Generators refuse defaults that are not simple values. The fields of an object have their own.
    object.retain(|key, value| {
        key != "default" || value.is_string() || value.is_number() || value.is_boolean()
    });
    integer(object);
    words(object);
    // Generators refuse the `items: false` that ends a tuple.
    if let Some(length) = object.get("prefixItems").and_then(Value::as_array).map(Vec::len) {
        object.remove("items");
        object.extend([("minItems".into(), length.into()), ("maxItems".into(), length.into())]);
    }
    for (key, inner) in object {
        match (key.as_str(), inner) {
            ("properties", Value::Object(fields)) => fields.values_mut().for_each(tidy),
            ("oneOf" | "allOf" | "prefixItems", Value::Array(parts)) => parts.iter_mut().for_each(tidy),
            ("items" | "additionalProperties", inner) => tidy(inner),
            _ => {}
        }
    }
}

/// Joins the variants of an enumeration of words. `utoipa` lists them one by one if a skipped one has data.
fn words(schema: &mut Map<String, Value>) {
    let Some(choices) = schema.get("oneOf").and_then(Value::as_array) else { return };
    let words: Option<Vec<Value>> = choices.iter().map(|choice| choice.pointer("/enum/0").cloned()).collect();
    if let Some(words) = words {
        schema.remove("oneOf");
        schema.extend([("type".into(), "string".into()), ("enum".into(), words.into())]);
    }
}

/// Gives an unsigned integer its range, and a format that generators know.
fn integer(schema: &mut Map<String, Value>) {
    // `utoipa` writes limits as floating-point numbers.
    for (_, limit) in schema.iter_mut().filter(|(key, _)| matches!(key.as_str(), "minimum" | "maximum")) {
        if let Some(Ok(whole)) = limit.as_f64().map(|limit| limit.to_string().parse::<u64>()) {
            *limit = whole.into();
        }
    }
    let (format, most) = match schema.get("format").and_then(Value::as_str) {
        Some("u-int8") => ("int32", Some(u32::from(u8::MAX))),
        Some("u-int16") => ("int32", Some(u32::from(u16::MAX))),
        Some("u-int32") => ("int64", Some(u32::MAX)),
        Some("u-int64") => ("uint64", None),
        _ => return,
    };
    schema.insert("format".into(), format.into());
    if let Some(most) = most {
        schema.entry("maximum").or_insert(most.into());
    }
}
