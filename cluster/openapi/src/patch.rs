//! The schema of a JSON merge patch (RFC 7396) of a VM. The node has no type for it, so it is derived from
//! the schemas of what it changes.

use std::collections::BTreeMap;

use blixard_api::attachments::Attachments;
use blixard_api::vm::VmSpec;
use serde_json::{Value, json};

use crate::json::{elements, entries, referred};
use crate::schemas::{Schemas, one};

/// The body of a `PATCH` of a VM.
pub fn vm(schemas: &mut Schemas) -> Value {
    let (spec, attachments) = (one::<VmSpec>(schemas), one::<Attachments>(schemas));
    let properties = json!({
        "name": { "type": "string", "description": "The new name." },
        "spec": patch(&spec, schemas),
        "attachments": nullable(patch(&attachments, schemas)),
    });
    schemas.add("VmPatch", object(&properties))
}

fn object(properties: &Value) -> Value {
    json!({
        "type": "object",
        "description": "A JSON merge patch: fields that it does not name stay, and `null` removes a value.",
        "properties": properties,
        "additionalProperties": false,
    })
}

/// The patch of a value. Objects are merged. All other values, also arrays, are replaced.
fn patch(schema: &Value, schemas: &mut Schemas) -> Value {
    // An `Option` of a named type.
    let schema = elements(schema, "oneOf").find(|choice| referred(choice).is_some()).unwrap_or(schema);
    let target = schemas.resolve(schema).filter(|target| target.get("properties").is_some()).cloned();
    if let (Some(name), Some(target)) = (referred(schema), target) {
        let fields =
            entries(&target, "properties").map(|(key, field)| (key, nullable(patch(field, schemas))));
        let fields: BTreeMap<_, _> = fields.collect();
        return schemas.add(&format!("{name}Patch"), object(&json!(fields)));
    }
    let mut schema = schema.clone();
    if let Some(object) = schema.as_object_mut() {
        // A generated client would send the default, and so reset the field.
        object.remove("default");
        if let Some(values) = object.get_mut("additionalProperties") {
            *values = nullable(values.take());
        }
    }
    schema
}

fn nullable(mut schema: Value) -> Value {
    match schema.get_mut("type") {
        Some(Value::Array(_)) => {}
        Some(kind) => *kind = json!([kind, "null"]),
        None => return json!({ "oneOf": [{ "type": "null" }, schema] }),
    }
    schema
}
