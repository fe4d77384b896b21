//! The parameters of a request, as Docker reads them.

use std::str::FromStr;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;

use crate::error::{Error, Result};
use crate::filters::Filters;

#[derive(Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl<S: Sync> FromRequestParts<S> for Query {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        Ok(Self(
            form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()).into_owned().collect(),
        ))
    }
}

impl Query {
    /// All values of a parameter that are not empty.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, value)| key == name && !value.is_empty()).map(|(_, it)| it.as_str())
    }

    pub fn text<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).next()
    }

    /// Clients send `1`, `true` and `True`. As in Docker, only a few words mean false.
    pub fn flag(&self, name: &str) -> bool {
        let is_false =
            |text: &str| ["0", "no", "false", "none"].iter().any(|it| text.eq_ignore_ascii_case(it));
        self.text(name).is_some_and(|text| !is_false(text.trim()))
    }

    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let read = |text: &str| text.parse().map_err(|_| Error::invalid(format!("invalid {name}: {text:?}")));
        self.text(name).map(read).transpose()
    }

    /// The parameter `filters`. `known` has the possible keys, separated by spaces.
    pub fn filters(&self, known: &str) -> Result<Filters> {
        Filters::parse(self.text("filters").unwrap_or("{}"), known)
    }
}
