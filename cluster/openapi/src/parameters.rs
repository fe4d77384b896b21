//! Parameters and headers that many operations have.

use blixard_api::endpoint::Form;
use blixard_api::{PAGE_ITEMS_MAX, WAIT_MS_MAX};
use serde_json::{Value, json};

/// The schema of a parameter.
pub fn schema(form: Form) -> Value {
    match form {
        Form::Flag => flag(),
        Form::Text => string(),
        Form::Word(words) => json!({ "type": "string", "enum": words }),
        Form::Number(least) => number(least),
        Form::Range(least, most) => range(least, most),
        Form::Texts(None) => json!({ "type": "array", "items": string(), "minItems": 1 }),
        Form::Texts(Some(most)) => {
            json!({ "type": "array", "items": string(), "minItems": 1, "maxItems": most })
        }
        Form::Pairs => json!({ "type": "array", "items": { "type": "string", "pattern": "=" } }),
    }
}

/// The schema of `true` or `false`.
fn flag() -> Value {
    json!({ "type": "boolean" })
}

/// The schema of any text.
fn string() -> Value {
    json!({ "type": "string" })
}

/// The schema of a number of at least `least`.
fn number(least: u64) -> Value {
    json!({ "type": "integer", "format": "uint64", "minimum": least })
}

/// The schema of a number from `least` to `most`.
fn range(least: u32, most: impl Into<Value>) -> Value {
    json!({ "type": "integer", "minimum": least, "maximum": most.into() })
}

/// A parameter in the `path`, the `query` or a `header`.
pub fn parameter(place: &str, name: &str, is_required: bool, schema: &Value, text: &str) -> Value {
    json!({ "name": name, "in": place, "required": is_required, "schema": schema, "description": text })
}

/// The shared parameters by their names.
pub fn shared() -> Value {
    let query = |name, schema, text| (name, parameter("query", name, false, &schema, text));
    let header = |name, schema, text| (name, parameter("header", name, false, &schema, text));
    let project = json!({ "type": "string", "minLength": 1, "examples": [blixard_api::DEFAULT_PROJECT] });
    let all = [
        ("project", parameter("path", "project", true, &project, "Name of the project.")),
        query("linearizable", flag(), "Wait until the node has applied all changes that were acknowledged."),
        query("min_revision", number(0), "Wait until the node has applied this revision."),
        query("timeout_ms", range(0, WAIT_MS_MAX), "How long to wait, in milliseconds."),
        query("limit", range(1, PAGE_ITEMS_MAX), "Most items of the page."),
        query("cursor", string(), "The `cursor` of the previous page."),
        query("label", schema(Form::Pairs), "Only items with all of these labels, each as `key=value`."),
        query("follow", flag(), "Continue with new lines."),
        query("since_ms", number(0), "Only lines from this time on, in milliseconds of Unix time."),
        query("until_ms", number(0), "Only lines up to this time, in milliseconds of Unix time."),
        header(
            "Idempotency-Key",
            json!({ "type": "string", "pattern": "^[ -~]{1,128}$" }),
            "If a change with this key has succeeded, it is not made again, and its response is returned.",
        ),
        header("Blixard-Progress-Id", string(), "A random id of up to 128 characters, for `getProgress`."),
        header(
            "If-Match",
            json!({ "type": "string", "pattern": "^(\\*|[0-9]+|\"[0-9]+\")$" }),
            "The `ETag` that the resource or the list must have. `*` is any, and 0 means that it must not \
             exist.",
        ),
    ];
    all.into_iter().collect()
}

/// The headers of responses by their names.
pub fn response_headers() -> Value {
    let header = |schema: Value, description: &str| json!({ "schema": schema, "description": description });
    json!({
        "Blixard-Revision": header(number(0), "Revision of the state that the response is from."),
        "Blixard-Request-Id": header(string(), "Id of the request, also in the node's log."),
        "ETag": header(string(), "Version of the resource, for `If-Match`. A list has it on its first page."),
        "Retry-After": header(number(0), "Seconds after which the request may succeed."),
    })
}

/// References to the headers of each response, and to a further one.
pub fn headers(further: Option<&str>) -> Value {
    let names = ["Blixard-Revision", "Blixard-Request-Id"].into_iter().chain(further);
    names.map(|name| (name, json!({ "$ref": format!("#/components/headers/{name}") }))).collect()
}
