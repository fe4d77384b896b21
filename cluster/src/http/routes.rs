//! Finds the endpoint of a request among the declared ones.
//!
//! axum cannot match a verb after a parameter, so endpoints that differ only in their verb share a route.
//! One lookup yields both the action that is checked and the handler that runs.

mod verbs;

use std::collections::BTreeMap;

use axum::http::Method;
use blixard_api::ProjectStr;
use blixard_api::endpoint::{self, Declaration, One};

use super::adapter::{self, FromBody, Handler};
use super::options::FromHead;
use super::respond::Respond;
use crate::operations::authz::Asked;
use crate::operations::{Failure, Operation};

/// The route of one image. Its name may contain slashes and colons.
pub(super) const IMAGE: &str = "/v1/images/{*name}";
const PROJECT_IMAGE: &str = "/v1/projects/{project}/images/{*name}";
/// The paths whose verb is a part of their route. Routes are labels of metrics, so they cannot change.
const WITH_VERB: [&str; 2] = ["/v1/config:reload", "/v1/projects/{project}/vms:check"];

/// An endpoint of a route.
pub(super) struct Entry {
    pub declaration: &'static Declaration,
    pub verb: Option<&'static str>,
    handler: Handler,
}

/// The endpoints with one pattern of the router.
pub(super) struct Route {
    pub pattern: String,
    pub entries: Vec<Entry>,
}

/// What serves a request.
pub(super) enum Found {
    Endpoint(Handler),
    NoVerb(Failure),
    NoMethod,
}

/// The routes of all endpoints that need a right.
pub(super) fn all() -> impl Iterator<Item = Route> {
    let mut routes = BTreeMap::<String, Vec<Entry>>::new();
    endpoint::Guarded::visit(&mut |declaration, handler| {
        let (pattern, verb) = pattern_of(declaration.path);
        routes.entry(pattern).or_default().push(Entry { declaration, verb, handler });
    });
    routes.into_iter().map(|(pattern, entries)| Route { pattern, entries })
}

/// A list of endpoints. It does not compile while one of them has no implementation.
trait List {
    fn visit(add: &mut dyn FnMut(&'static Declaration, Handler));
}

impl List for () {
    fn visit(_: &mut dyn FnMut(&'static Declaration, Handler)) {}
}

impl<A: List, B: List> List for (A, B) {
    fn visit(add: &mut dyn FnMut(&'static Declaration, Handler)) {
        A::visit(add);
        B::visit(add);
    }
}

impl<E: Operation<Options: FromHead, Request: FromBody, Response: Respond>> List for One<E> {
    fn visit(add: &mut dyn FnMut(&'static Declaration, Handler)) {
        add(E::DECLARATION, adapter::handler::<E>);
    }
}

/// The pattern of the router for a declared path, and the verb that it leaves open.
fn pattern_of(path: &str) -> (String, Option<&str>) {
    let (base, verb) = parted(path, path.split_once(':').filter(|_| !WITH_VERB.contains(&path)));
    let pattern = match base {
        "/v1/images/{name}" => IMAGE.to_owned(),
        "/v1/projects/{project}/images/{name}" => PROJECT_IMAGE.to_owned(),
        _ if verb.is_some() && !base.ends_with('}') => format!("{base}:{{verb}}"),
        _ => base.to_owned(),
    };
    (pattern, verb)
}

fn parted<'a>(whole: &'a str, parts: Option<(&'a str, &'a str)>) -> (&'a str, Option<&'a str>) {
    parts.map_or((whole, None), |(before, verb)| (before, Some(verb)))
}

impl Route {
    /// Its endpoints with this method.
    pub fn with(&self, method: &Method) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.declaration.method == method)
    }

    /// What a request asks for, and what serves it. `parameter` returns the decoded parameters of the path.
    pub fn find<'a>(&self, method: &Method, parameter: impl Fn(&str) -> Option<&'a str>) -> (Asked, Found) {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        let project = ProjectStr::new(parameter("project").unwrap_or_default());
        let word = parameter("name").or_else(|| parameter("id")).unwrap_or_default();
        let parts = match (matches!(self.pattern.as_str(), IMAGE | PROJECT_IMAGE), method) {
            (true, &Method::POST) => word.rsplit_once(':'),
            (false, &Method::GET | &Method::POST) => word.split_once(':'),
            _ => None,
        };
        let (name, verb) = parted(word, parts);
        let verb = verb.or_else(|| parameter("verb")).filter(|verb| !verbs::is_ignored(self, verb));
        if let Some(entry) = self.with(method).find(|entry| entry.verb == verb) {
            return (Asked::new(entry.declaration, project, name), Found::Endpoint(entry.handler));
        }
        let read = self.with(method).find(|entry| entry.verb.is_none() && method.is_safe());
        let asked = match read {
            Some(read) => Asked::new(read.declaration, project, name).with_suffix(verb.unwrap_or_default()),
            None => Asked::undeclared(method.is_safe(), project, name),
        };
        let found = match (self.with(method).count(), read) {
            (0, _) => Found::NoMethod,
            (1, Some(read)) => Found::Endpoint(read.handler),
            _ => Found::NoVerb(verbs::verb(self, method, word, verb)),
        };
        (asked, found)
    }
}
