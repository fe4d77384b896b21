//! Gives the variants of enumerations schemas of their own. Generators would number them otherwise, and a
//! new variant would rename the types of the others.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::json::{entries, reference};

/// The name of a variant: its tag, its only field, or its only value.
pub fn variant(schema: &Value) -> Option<&str> {
    let tag = entries(schema, "properties").find_map(|(_, field)| field.pointer("/enum/0"));
    tag.or(schema.pointer("/required/0")).or(schema.pointer("/enum/0"))?.as_str()
}

/// Moves the variant `vm_gone` of `Change` to `ChangeVmGone`, and its fields to `ChangeVmGoneFields`.
pub fn name(schemas: &mut BTreeMap<String, Value>) {
    let mut moved = Vec::new();
    for (parent, schema) in schemas.iter_mut() {
        for choice in schema.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten() {
            let Some(name) = variant(choice).map(|name| format!("{parent}{}", capitalised(name))) else {
                continue;
            };
            let fields = choice.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten();
            for (_, field) in fields.filter(|(_, field)| field.get("properties").is_some()) {
                let name = format!("{name}Fields");
                moved.push((std::mem::replace(field, reference(&name)), name));
            }
            moved.push((std::mem::replace(choice, reference(&name)), name));
        }
    }
    for (schema, name) in moved {
        // As in `Schemas::add`, a name that is taken leads nowhere.
        schemas.entry(name).and_modify(|taken| *taken = Value::Null).or_insert(schema);
    }
}

fn capitalised(snake_case: &str) -> String {
    let word = |word: &str| {
        let mut letters = word.chars();
        letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters).collect::<String>()
    };
    snake_case.split('_').map(word).collect()
}
