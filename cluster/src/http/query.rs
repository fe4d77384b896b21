//! Query parameters. Unknown ones are refused, and each may be given only once, except labels.

use std::fmt::Display;
use std::str::FromStr;

use axum::extract::Query;
use axum::http::Uri;

use crate::operations::Failure;

/// The parameters of one request.
#[derive(Debug)]
pub struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// Reads the parameters. Only the `possible` ones are accepted.
    ///
    /// # Errors
    /// 422 for any other parameter, 400 if the query cannot be read.
    pub fn of(uri: &Uri, possible: &[&str]) -> Result<Self, Failure> {
        let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map_err(|error| Failure::malformed(format!("cannot read the query: {error}")))?;
        for (name, _) in &pairs {
            if !possible.contains(&name.as_str()) {
                let text = match possible {
                    [] => "no parameter is allowed here".to_owned(),
                    some => format!("no such parameter; use one of {}", some.join(", ")),
                };
                return Err(Failure::field(name.as_str(), "unknown", text));
            }
        }
        Ok(Self(pairs))
    }

    /// The value of a parameter that may be given only once.
    ///
    /// # Errors
    /// 422 if it is given more than once.
    pub fn text(&self, name: &str) -> Result<Option<&str>, Failure> {
        let mut values = self.all(name);
        match (values.next(), values.next()) {
            (_, Some(_)) => Err(Failure::field(name, "bad_format", "is given more than once")),
            (first, None) => Ok(first),
        }
    }

    /// Like [`Self::text`], as a copy.
    pub fn string(&self, name: &str) -> Result<Option<String>, Failure> {
        Ok(self.text(name)?.map(str::to_owned))
    }

    /// Any number that is not negative.
    pub fn unsigned(&self, name: &str) -> Result<Option<u64>, Failure> {
        self.number(name, 0, u64::MAX)
    }

    /// The value of a parameter as another type.
    ///
    /// # Errors
    /// 422 when it is not of that type.
    pub fn value<T: FromStr>(&self, name: &str, form: impl Display) -> Result<Option<T>, Failure> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let wrong = |_| Failure::field(name, "bad_format", format!("{form} is needed"));
        text.parse().map(Some).map_err(wrong)
    }

    /// A number from `lowest` to `highest`.
    ///
    /// # Errors
    /// 422 when it is something else.
    pub fn number(&self, name: &str, lowest: u64, highest: u64) -> Result<Option<u64>, Failure> {
        match self.value(name, format_args!("a number, {lowest} to {highest},"))? {
            Some(n) if !(lowest..=highest).contains(&n) => {
                Err(Failure::field(name, "out_of_range", format!("{lowest} to {highest} are allowed")))
            }
            number => Ok(number),
        }
    }

    /// `true` or `false`; absent is false.
    ///
    /// # Errors
    /// 422 when it is something else.
    pub fn flag(&self, name: &str) -> Result<bool, Failure> {
        Ok(self.value(name, "true or false")?.unwrap_or(false))
    }

    /// All values of a parameter.
    pub fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(n, _)| n == name).map(|(_, value)| value.as_str())
    }
}
