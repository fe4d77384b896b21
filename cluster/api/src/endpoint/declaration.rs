//! What is declared about an endpoint, apart from its bodies.

use hyper::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::action::Action;

/// The description of an endpoint.
#[derive(Debug)]
pub struct Declaration {
    /// The name of its type. Generated clients name a method after it, so it never changes.
    pub name: &'static str,
    /// Its tag in the OpenAPI document.
    pub group: Group,
    /// What it does, in one line.
    pub summary: &'static str,
    /// Its method.
    pub method: Method,
    /// Its path. It may have `{project}`, then `{name}` or `{id}`, and may end in a colon and a verb.
    pub path: &'static str,
    /// The right that it needs, on the object that the path names.
    pub action: Action,
    /// Its parameters in their order, and its responses.
    pub properties: &'static [Property],
}

impl Declaration {
    /// Whether it has this property.
    pub fn has(&self, property: Property) -> bool {
        self.properties.contains(&property)
    }

    /// The path with these values for its parameters, in their order.
    pub fn path_with(&self, values: &[&str]) -> String {
        let mut path = String::new();
        let mut values = values.iter();
        for text in self.path.split(['{', '}']).step_by(2) {
            path.push_str(text);
            path.extend(values.next().map(|value| escape(value)));
        }
        path
    }
}

/// The number of parameters in a path.
pub(super) const fn parameters(path: &str) -> usize {
    let (mut bytes, mut count) = (path.as_bytes(), 0);
    while let [first, rest @ ..] = bytes {
        count += (*first == b'{') as usize;
        bytes = rest;
    }
    count
}

/// Percent-encodes everything but unreserved characters (RFC 3986 section 2.3).
pub(crate) fn escape(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).collect()
}

/// Endpoints that belong together. Generators make a module or a class of each group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Group {
    /// Its name.
    pub name: &'static str,
    /// What it is about.
    pub description: &'static str,
}

/// A fact about an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Property {
    /// What the summary does not say.
    Note(&'static str),
    /// It needs no token, and has no rate limit. Only health probes have this.
    Open,
    /// Its caller shows the secret of a join token instead of an API token.
    JoinToken,
    /// It takes `linearizable`, `min_revision` and `timeout_ms`.
    Consistent,
    /// It takes `timeout_ms`.
    Waits,
    /// It takes `limit` and `cursor`.
    Paged,
    /// It takes `label`.
    Labelled,
    /// It takes `follow`, `since_ms` and `until_ms`.
    Timed,
    /// It takes an idempotency key. Our client sends one, and so can repeat a request of unknown outcome.
    Keyed,
    /// Two equal requests have the effect of one, so our client repeats them without a key.
    Repeatable,
    /// Our client sends no key, and leaves it to the user to repeat a request of unknown outcome.
    NotRepeated,
    /// It takes `If-Match`.
    Conditional,
    /// It may have slow steps, whose progress a client can ask for.
    Slow,
    /// Name, form and description of an optional parameter of the query.
    Query(&'static str, Form, &'static str),
    /// The same for a required one.
    NeedsQuery(&'static str, Form, &'static str),
    /// The same for a required header.
    NeedsHeader(&'static str, Form, &'static str),
    /// Its responses have an `ETag`.
    Tagged,
    /// It responds with 201.
    Created,
    /// A status of its response, and what that means. An endpoint that names none has 200.
    Status(u16, &'static str),
    /// The errors that do not follow from its path, its body and its other properties.
    Fails(&'static [u16]),
}

/// The possible values of a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// `true` or `false`.
    Flag,
    /// Any text.
    Text,
    /// One of these words.
    Word(&'static [&'static str]),
    /// A number that is at least this one.
    Number(u64),
    /// A number from the first to the second one.
    Range(u32, u32),
    /// Any text, given at least once and at most so many times.
    Texts(Option<u32>),
    /// `NAME=VALUE`, given any number of times.
    Pairs,
}
