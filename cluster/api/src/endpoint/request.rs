//! A request to an endpoint. The compiler compares its path and its body with the declaration.

use std::marker::PhantomData;
use std::time::Duration;

use serde::Serialize;

use super::body::{Binary, Empty, Json, JsonBody, NoBody, OrDryRun};
use super::declaration::{Declaration, escape};

/// A request that still takes the body `I`, and whose response has the body `O`. The method `at` of an
/// endpoint begins one, and [`Client::call`](crate::client::Client::call) sends it.
#[must_use]
pub struct Request<I, O> {
    pub(crate) parts: Parts,
    bodies: PhantomData<fn(I) -> O>,
}

/// A request without its types.
pub(crate) struct Parts {
    pub declaration: &'static Declaration,
    /// With the query.
    pub path: String,
    pub body: Option<Content>,
    pub if_generation: Option<u64>,
    pub time: Option<Duration>,
    pub is_dry_run: bool,
}

impl Parts {
    pub fn new(declaration: &'static Declaration, path: String) -> Self {
        Self { declaration, path, body: None, if_generation: None, time: None, is_dry_run: false }
    }

    pub fn with_parameter(mut self, name: &str, encoded: &str) -> Self {
        let mark = if self.path.contains('?') { "&" } else { "?" };
        self.path.extend([mark, name, "=", encoded]);
        self
    }
}

/// The body of a request.
pub(crate) enum Content {
    /// The call reports the error, so that building a request never fails.
    Json(serde_json::Result<Vec<u8>>),
    Bytes(Vec<u8>),
}

impl<I, O> Request<I, O> {
    pub(super) fn new(declaration: &'static Declaration, values: &[&str]) -> Self {
        Self { parts: Parts::new(declaration, declaration.path_with(values)), bodies: PhantomData }
    }

    fn retyped<J, P>(self) -> Request<J, P> {
        Request { parts: self.parts, bodies: PhantomData }
    }

    /// Adds a parameter to the query, once for each value.
    pub fn query(self, name: &str, values: impl IntoIterator<Item: ToString>) -> Self {
        values.into_iter().fold(self, |request, value| request.encoded(name, &escape(&value.to_string())))
    }

    /// Adds a parameter whose value is percent-encoded already.
    pub(crate) fn encoded(self, name: &str, value: &str) -> Self {
        Self { parts: self.parts.with_parameter(name, value), ..self }
    }

    /// Adds a parameter if it is true.
    pub fn flag(self, name: &str, is_set: bool) -> Self {
        self.query(name, is_set.then_some(true))
    }

    /// Lists only what has all of these labels, each as `key=value`.
    pub fn labelled(self, labels: &[String]) -> Self {
        self.query("label", labels)
    }

    /// Makes the change only if the object has this generation.
    pub fn if_generation(mut self, generation: Option<u64>) -> Self {
        self.parts.if_generation = generation;
        self
    }

    /// Sets the longest time until the response begins. For a slow request, it is the time without progress.
    pub fn within(mut self, time: Duration) -> Self {
        self.parts.time = Some(time);
        self
    }

    /// Ignores the body of a successful response.
    pub fn unread(self) -> Request<I, Empty> {
        self.retyped()
    }

    /// Adds a body that has the form of `I`, but not its type.
    pub(crate) fn json_in_place(mut self, body: &impl Serialize) -> Request<NoBody, O> {
        self.parts.body = Some(Content::Json(serde_json::to_vec(body)));
        self.retyped()
    }
}

impl<I: JsonBody<Value: Serialize>, O> Request<I, O> {
    /// Adds the body.
    pub fn json(self, body: &I::Value) -> Request<NoBody, O> {
        self.json_in_place(body)
    }
}

impl<O> Request<Binary, O> {
    /// Adds the body.
    pub fn bytes(mut self, body: Vec<u8>) -> Request<NoBody, O> {
        self.parts.body = Some(Content::Bytes(body));
        self.retyped()
    }
}

impl<I, T, P> Request<I, OrDryRun<T, P>> {
    /// Makes the change.
    pub fn for_real(self) -> Request<I, Json<T>> {
        self.retyped()
    }

    /// Only asks what the change would do.
    pub fn dry_run(mut self) -> Request<I, Json<P>> {
        self.parts.is_dry_run = true;
        self.flag("dry_run", true).retyped()
    }
}
