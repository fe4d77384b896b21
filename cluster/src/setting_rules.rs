//! The rules for `garde` that several tables of settings share, and the adapter for its report.
//!
//! The built-in rules of `garde` name neither the value nor both ends of a range, so these are custom rules.

use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use blixard_daemon::Reading;
use garde::{Error, Validate};
use serde_json::json;

/// Settings with addresses on which the node listens, by their keys.
pub type Ports = [(&'static str, Option<SocketAddr>); 2];

/// Notes each rule that `settings` break.
pub fn check(settings: &impl Validate<Context = ()>, reading: &mut Reading) {
    let Err(report) = settings.validate() else { return };
    for (path, error) in report.iter() {
        let field = path.to_string().replace('_', "-");
        let (value, reason, allowed): (Option<String>, String, String) =
            serde_json::from_str(error.message()).unwrap_or((None, error.to_string(), String::new()));
        // An element of a list is named by its value instead of its position.
        let list = field.strip_suffix(']').and_then(|rest| rest.rsplit_once('[')).map(|(list, _)| list);
        match value {
            Some(value) => reading.wrong(list.unwrap_or(&field), value, &reason, &allowed),
            None => reading.wrong_table(&field, &reason, &allowed),
        }
    }
}

/// The error for a wrong value. An error of `garde` is one text, so its parts are written as JSON.
pub fn wrong(value: impl Display, reason: &str, allowed: &str) -> Error {
    Error::new(json!([value.to_string(), reason, allowed]))
}

/// The error for a wrong table, or for a value that may be a secret.
pub fn wrong_table(reason: &str, allowed: &str) -> Error {
    Error::new(json!([null, reason, allowed]))
}

/// Requires that `holds` is true for this value.
pub fn require(holds: bool, value: impl Display, reason: &str, allowed: &str) -> garde::Result {
    if holds { Ok(()) } else { Err(wrong(value, reason, allowed)) }
}

/// Like [`require`], without a value to show.
pub fn require_table(holds: bool, reason: &str, allowed: &str) -> garde::Result {
    if holds { Ok(()) } else { Err(wrong_table(reason, allowed)) }
}

/// A number must be in this range.
pub fn within<N: PartialOrd + Display, C>(range: RangeInclusive<N>) -> impl FnOnce(&N, &C) -> garde::Result {
    move |value, _| {
        let reason = if value < range.start() { "is too small" } else { "is too large" };
        require(range.contains(value), value, reason, &format!("{} to {}", range.start(), range.end()))
    }
}

/// A text must be a name, like that of a node or a project.
pub fn is_name<C>(name: &str, _: &C) -> garde::Result {
    blixard_api::check_name(name, false).map_err(|form| wrong(name, "is not a name", &form))
}

/// An address must not overlap with one that is `taken`.
pub fn has_own_port<C>(taken: Ports) -> impl FnOnce(&SocketAddr, &C) -> garde::Result {
    move |address, _| {
        let overlaps = |other: SocketAddr| {
            let is_any = address.ip().is_unspecified() || other.ip().is_unspecified();
            other == *address
                || (is_any && other.port() == address.port() && other.is_ipv4() == address.is_ipv4())
        };
        match taken.iter().find(|(_, other)| address.port() != 0 && other.is_some_and(overlaps)) {
            Some((key, _)) => {
                Err(wrong(address, &format!("has the same port as {key}"), "a port of its own"))
            }
            None => Ok(()),
        }
    }
}
