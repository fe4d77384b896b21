//! Reduces a document to what clients rely on. The result is short enough to be kept as a baseline.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

use crate::json::{elements, entries, referred};
use crate::variants::variant;

/// The facts about each place of the API.
///
/// A place is a path of words. It begins with `>` for what clients send and with `<` for what they receive,
/// followed by the id of an operation or the name of a schema: `> VmSpec vcpus`, `< getVm 200`. A fact is a
/// type, `required`, a value of an enumeration such as `="tcp"`, or a limit such as `maximum=32`.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Contract(pub BTreeMap<String, BTreeSet<String>>);

/// Keywords that limit the values of a request.
const LIMITS: [&str; 7] = ["minimum", "minLength", "minItems", "maximum", "maxLength", "maxItems", "pattern"];

impl Contract {
    /// The contract of an OpenAPI document.
    pub fn of(document: &Value) -> Self {
        let mut reader = Reader { document, contract: Self::default() };
        for (path, methods) in entries(document, "paths") {
            for (method, operation) in methods.as_object().into_iter().flatten() {
                reader.operation(&format!("{}:{path}", method.to_uppercase()), operation);
            }
        }
        reader.contract
    }

    /// Reads the text that `Display` writes.
    pub fn parse(text: &str) -> Self {
        let place = |line: &str| {
            let (place, facts) = line.split_once('\t').unwrap_or((line, ""));
            (place.to_owned(), facts.split_terminator('\t').map(str::to_owned).collect())
        };
        Self(text.lines().map(place).collect())
    }
}

impl fmt::Display for Contract {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, facts) in &self.0 {
            f.write_str(place)?;
            facts.iter().try_for_each(|fact| write!(f, "\t{fact}"))?;
            writeln!(f)?;
        }
        Ok(())
    }
}

struct Reader<'a> {
    document: &'a Value,
    contract: Contract,
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value.get(key).and_then(Value::as_str).unwrap_or_default()
}

impl<'a> Reader<'a> {
    fn add(&mut self, place: &str, facts: impl IntoIterator<Item = String>) {
        self.contract.0.entry(place.to_owned()).or_default().extend(facts);
    }

    fn require(&mut self, place: &str, is_required: bool) {
        self.add(place, is_required.then(|| "required".to_owned()));
    }

    fn resolve(&self, value: &'a Value) -> &'a Value {
        text(value, "$ref").strip_prefix('#').and_then(|path| self.document.pointer(path)).unwrap_or(value)
    }

    fn operation(&mut self, request: &str, operation: &'a Value) {
        let id = text(operation, "operationId");
        let is_required = |value: &Value| value.get("required") == Some(&Value::Bool(true));
        self.add(&format!("> {id}"), [request.to_owned()]);
        for parameter in elements(operation, "parameters") {
            let parameter = self.resolve(parameter);
            let place = format!("> {id} {}:{}", text(parameter, "in"), text(parameter, "name"));
            self.require(&place, is_required(parameter));
            self.schema(&place, parameter.get("schema").unwrap_or(&Value::Null));
        }
        if let Some(body) = operation.get("requestBody") {
            self.require(&format!("> {id} body"), is_required(body));
            self.content(&format!("> {id} body"), body);
        }
        for (status, response) in entries(operation, "responses") {
            let response = self.resolve(response);
            // Clients must expect any error, so only the body of errors counts, once for all operations.
            let is_shared = operation.pointer(&format!("/responses/{status}/$ref")).is_some();
            let place = if is_shared { "< error".to_owned() } else { format!("< {id} {status}") };
            self.add(&place, entries(response, "headers").map(|(name, _)| format!("header={name}")));
            self.content(&place, response);
        }
    }

    fn content(&mut self, place: &str, body: &'a Value) {
        for (media, content) in entries(body, "content") {
            self.schema(&format!("{place} {media}"), content.get("schema").unwrap_or(&Value::Null));
        }
    }

    fn schema(&mut self, place: &str, schema: &'a Value) {
        let is_request = place.starts_with('>');
        if let Some(name) = referred(schema) {
            self.add(place, [name.to_owned()]);
            let named = format!("{} {name}", if is_request { '>' } else { '<' });
            if !self.contract.0.contains_key(&named) {
                self.schema(&named, self.resolve(schema));
            }
            return;
        }
        // A wider number breaks only the client that receives it.
        let format = Some(text(schema, "format")).filter(|format| !is_request && !format.is_empty());
        let kinds = elements(schema, "type").chain(schema.get("type")).filter_map(Value::as_str);
        self.add(place, kinds.map(|kind| format.filter(|_| kind != "null").unwrap_or(kind).to_owned()));
        self.add(place, elements(schema, "enum").map(|value| format!("={value}")));
        if is_request {
            self.add(place, LIMITS.iter().filter_map(|key| Some(format!("{key}={}", schema.get(key)?))));
        }
        for (name, field) in entries(schema, "properties") {
            let place = format!("{place} {name}");
            self.require(&place, elements(schema, "required").any(|required| required == name));
            self.schema(&place, field);
        }
        for (key, step) in [("items", "[]"), ("additionalProperties", "{}")] {
            if let Some(inner) = schema.get(key).filter(|inner| inner.is_object()) {
                self.schema(&format!("{place} {step}"), inner);
            }
        }
        for (index, element) in elements(schema, "prefixItems").enumerate() {
            self.schema(&format!("{place} [{index}]"), element);
        }
        // Only a named schema is an enumeration, which may get further variants.
        let is_named = place.split(' ').count() == 2;
        for choice in elements(schema, "oneOf") {
            match variant(self.resolve(choice)).filter(|_| is_named) {
                Some(name) => self.schema(&format!("{place} ({name})"), choice),
                None => self.schema(place, choice),
            }
        }
    }
}
