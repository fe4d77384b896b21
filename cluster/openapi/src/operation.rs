//! Describes an endpoint as an operation of the document.

use blixard_api::endpoint::{self, Declaration, Endpoint, One, Property};
use serde_json::{Map, Value, json};

use crate::bodies::Described;
use crate::errors;
use crate::parameters::{headers, parameter, schema};
use crate::schemas::Schemas;

/// The `content` of a body, if it has any.
type Content = fn(&mut Schemas) -> Option<Value>;

/// An endpoint with the schemas of its bodies.
pub struct Operation {
    pub declaration: &'static Declaration,
    request: Content,
    needs_body: bool,
    response: Content,
    created: Content,
}

/// All operations.
pub fn all() -> Vec<Operation> {
    let mut all = Vec::new();
    endpoint::All::add_to(&mut all);
    all
}

/// A list of endpoints.
trait List {
    fn add_to(all: &mut Vec<Operation>);
}

impl List for () {
    fn add_to(_: &mut Vec<Operation>) {}
}

impl<A: List, B: List> List for (A, B) {
    fn add_to(all: &mut Vec<Operation>) {
        A::add_to(all);
        B::add_to(all);
    }
}

impl<E: Endpoint<Request: Described, Response: Described>> List for One<E> {
    fn add_to(all: &mut Vec<Operation>) {
        all.push(Operation {
            declaration: E::DECLARATION,
            request: E::Request::content,
            needs_body: E::Request::IS_REQUIRED,
            response: E::Response::content,
            created: E::Response::created,
        });
    }
}

/// What the path and the properties of an endpoint add up to.
#[derive(Default)]
struct Facts {
    description: Option<&'static str>,
    parameters: Vec<Value>,
    statuses: Vec<(u16, &'static str)>,
    errors: Vec<u16>,
    has_etag: bool,
    is_open: bool,
}

impl Facts {
    fn of(Declaration { path, properties, .. }: &Declaration) -> Self {
        let mut facts = Self::default();
        if path.contains("{project}") {
            facts.share(&["project"]);
        }
        for (name, text) in [("name", "Name of the resource."), ("id", "Id of the resource.")] {
            if path.contains(&format!("{{{name}}}")) {
                let schema = json!({ "type": "string", "minLength": 1 });
                facts.parameters.push(parameter("path", name, true, &schema, text));
                facts.errors.push(404);
            }
        }
        properties.iter().for_each(|property| facts.add(*property));
        if facts.statuses.is_empty() {
            facts.statuses.push((200, "Success."));
        }
        if !facts.is_open {
            facts.errors.extend(errors::COMMON);
        }
        facts
    }

    fn add(&mut self, property: Property) {
        let mut own = |place, is_required, name, form, text| {
            self.parameters.push(parameter(place, name, is_required, &schema(form), text));
        };
        match property {
            Property::Query(name, form, text) => own("query", false, name, form, text),
            Property::NeedsQuery(name, form, text) => own("query", true, name, form, text),
            Property::NeedsHeader(name, form, text) => own("header", true, name, form, text),
            Property::Note(text) => self.description = Some(text),
            Property::Open => self.is_open = true,
            Property::JoinToken | Property::Repeatable | Property::NotRepeated => {}
            Property::Consistent => self.share(&["linearizable", "min_revision", "timeout_ms"]),
            Property::Waits => self.share(&["timeout_ms"]),
            Property::Paged => self.share(&["limit", "cursor"]),
            Property::Labelled => self.share(&["label"]),
            Property::Timed => self.share(&["follow", "since_ms", "until_ms"]),
            Property::Slow => self.share(&["Blixard-Progress-Id"]),
            Property::Keyed => {
                self.share(&["Idempotency-Key"]);
                self.errors.push(409);
            }
            Property::Conditional => {
                self.share(&["If-Match"]);
                self.errors.push(412);
            }
            Property::Tagged => self.has_etag = true,
            Property::Created => self.statuses.push((201, "Created.")),
            Property::Status(status, text) => self.statuses.push((status, text)),
            Property::Fails(statuses) => self.errors.extend(statuses),
        }
    }

    /// Adds parameters from [`crate::parameters::shared`].
    fn share(&mut self, names: &[&str]) {
        let reference = |name| json!({ "$ref": format!("#/components/parameters/{name}") });
        self.parameters.extend(names.iter().map(reference));
    }
}

impl Operation {
    /// The operation as the document shows it.
    pub fn describe(&self, schemas: &mut Schemas) -> Value {
        let Declaration { name, group, summary, .. } = self.declaration;
        let facts = Facts::of(self.declaration);
        let body =
            (self.request)(schemas).map(|content| json!({ "required": self.needs_body, "content": content }));
        let failures = facts.errors.into_iter().chain(body.is_some().then_some(413));
        let mut responses: Map<_, _> =
            failures.map(|status| (status.to_string(), errors::reference(status))).collect();
        for (status, text) in facts.statuses {
            let content = match status {
                101 => None,
                201 => (self.created)(schemas),
                _ => (self.response)(schemas),
            };
            let response = object([
                ("description", Some(json!(text))),
                ("headers", Some(headers(facts.has_etag.then_some("ETag")))),
                ("content", content),
            ]);
            responses.insert(status.to_string(), response);
        }
        let (initial, rest) = name.split_at_checked(1).unwrap_or_default();
        object([
            ("operationId", Some(json!(initial.to_lowercase() + rest))),
            ("tags", Some(json!([group.name]))),
            ("summary", Some(json!(summary))),
            ("description", facts.description.map(Value::from)),
            ("parameters", (!facts.parameters.is_empty()).then(|| json!(facts.parameters))),
            ("requestBody", body),
            ("responses", Some(responses.into())),
            ("security", facts.is_open.then(|| json!([]))),
        ])
    }
}

/// An object with the fields that have a value.
fn object<const N: usize>(fields: [(&str, Option<Value>); N]) -> Value {
    fields.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

#[cfg(test)]
mod tests {
    use blixard_api::action::Action;

    use super::*;

    #[test]
    fn each_action_has_an_endpoint_and_no_two_endpoints_have_the_same_request() {
        let mut guarded = Vec::new();
        endpoint::Guarded::add_to(&mut guarded);
        let (mut unused, mut requests) = (Action::ALL.to_vec(), std::collections::BTreeSet::new());
        for Operation { declaration, .. } in guarded {
            assert!(requests.insert((declaration.method.as_str(), declaration.path)), "{declaration:?}");
            assert!(!declaration.properties.contains(&Property::Open), "{declaration:?}");
            unused.retain(|action| *action != declaration.action);
        }
        // All but the last depend on the body of a request.
        assert_eq!(
            unused,
            [
                Action::ShareMount,
                Action::VmDockerSocket,
                Action::NetworkChooseAddresses,
                Action::VmPublishSsh,
                Action::VmTolerate,
                Action::DeviceUse,
                Action::VmPreemptOthers,
                Action::Other
            ]
        );
    }
}
