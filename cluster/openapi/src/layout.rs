//! The text of the document. The node contains it, so only its outer levels have line breaks.

use serde_json::Value;

/// Levels of objects that have a line for each key. That is one line for each part of an operation.
const LEVELS: usize = 4;

/// The document as JSON text.
pub fn text(document: &Value) -> String {
    format!("{}\n", nested(document, 0, LEVELS))
}

fn nested(value: &Value, level: usize, levels: usize) -> String {
    let Some(object) = value.as_object().filter(|_| level < levels) else { return value.to_string() };
    let line = |(key, value): (&String, &Value)| {
        // Each field of a schema has its own line too, so that a diff shows which one has changed.
        let levels = if key == "properties" { LEVELS + 1 } else { levels };
        format!("{}{}:{}", " ".repeat(level + 1), Value::from(key.as_str()), nested(value, level + 1, levels))
    };
    format!("{{\n{}}}", object.iter().map(line).collect::<Vec<_>>().join(",\n"))
}
