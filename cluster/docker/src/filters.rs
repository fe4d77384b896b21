//! The filters of lists, events and prunes. Several values of one key mean any of them, except for labels.

use std::collections::BTreeMap;

use blixard_cli_base::options::moments::parse_moment;
use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;

use crate::error::{Error, Result};

/// Most patterns of one key, and their bytes together. The memory of a search grows with their groups.
const PATTERNS_MAX: usize = 64;
const PATTERN_BYTES_MAX: usize = 4096;
const COMPILED_BYTES_MAX: usize = 64 << 10;

pub type Labels = BTreeMap<String, String>;

#[derive(Debug, Default)]
pub struct Filters(BTreeMap<String, Vec<String>>);

#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    /// Docker counts each key, whatever its value is.
    Set(BTreeMap<String, bool>),
}

impl Filters {
    /// An unknown key is an error, because a prune without it would delete too much.
    pub fn parse(text: &str, known: &str) -> Result<Self> {
        let given: Option<BTreeMap<String, Values>> =
            serde_json::from_str(text).map_err(|error| Error::invalid(format!("invalid filter: {error}")))?;
        let read = |(key, values): (String, Values)| match values {
            _ if !known.split(' ').any(|it| it == key) => {
                Err(Error::invalid(format!("invalid filter '{key}'")))
            }
            Values::List(values) => Ok((key, values)),
            Values::Set(values) => Ok((key, values.into_keys().collect())),
        };
        given.into_iter().flatten().map(read).collect::<Result<_>>().map(Self)
    }

    pub fn values(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether this key has no values, or one for which `holds` is true.
    pub fn allows(&self, key: &str, holds: impl Fn(&str) -> bool) -> bool {
        self.values(key).is_empty() || self.values(key).iter().any(|value| holds(value))
    }

    /// Whether the labels have all of `label`, and not all of `label!`.
    pub fn allows_labels(&self, labels: &Labels) -> bool {
        let has = |wanted: &String| match wanted.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|it| it == value),
            None => labels.contains_key(wanted),
        };
        let excluded = self.values("label!");
        self.values("label").iter().all(has) && (excluded.is_empty() || !excluded.iter().all(has))
    }

    /// The values of a key as regular expressions.
    pub fn patterns(&self, key: &str) -> Result<Patterns> {
        let texts = self.values(key);
        let refused = || Error::invalid(format!("invalid filter '{key}': too many or too large patterns"));
        if texts.len() > PATTERNS_MAX || texts.iter().map(String::len).sum::<usize>() > PATTERN_BYTES_MAX {
            return Err(refused());
        }
        let compile = |text: &String| match RegexBuilder::new(text).size_limit(COMPILED_BYTES_MAX).build() {
            Err(error) if error.to_string().contains("size limit") => Err(refused()),
            other => Ok((text.clone(), other.ok())),
        };
        texts.iter().map(compile).collect::<Result<_>>().map(Patterns)
    }

    pub fn flag(&self, key: &str) -> Result<Option<bool>> {
        match self.values(key) {
            [] => Ok(None),
            [one] if one == "1" || one.eq_ignore_ascii_case("true") => Ok(Some(true)),
            [one] if one == "0" || one.eq_ignore_ascii_case("false") => Ok(Some(false)),
            other => Err(Error::invalid(format!("invalid filter '{key}={}'", other.join(",")))),
        }
    }

    /// The filter `until`, in milliseconds of Unix time.
    pub fn until_ms(&self) -> Result<Option<u64>> {
        match self.values("until") {
            [] => Ok(None),
            [one] => parse_moment(one).map(Some).map_err(|why| Error::invalid(format!("until: {why}"))),
            _ => Err(Error::invalid("more than one until filter specified")),
        }
    }
}

/// As in Docker, a value that is no regular expression matches only itself.
pub struct Patterns(Vec<(String, Option<Regex>)>);

impl Patterns {
    pub fn allow(&self, text: &str) -> bool {
        let matches = |(plain, regex): &(String, Option<Regex>)| {
            plain == text || regex.as_ref().is_some_and(|regex| regex.is_match(text))
        };
        self.0.is_empty() || self.0.iter().any(matches)
    }
}
