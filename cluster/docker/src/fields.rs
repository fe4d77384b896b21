//! An object of a request, from which the gateway takes what it understands. What is left is refused by its
//! name, unless it is empty or zero: clients send all fields that they know.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::error::{Error, Result};

#[derive(Debug, Default)]
pub struct Fields {
    /// Such as `HostConfig.`, for messages.
    place: String,
    members: Map<String, Value>,
}

pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(|item| item.is_number() && is_empty(item)),
        // A path says something also without options, as in `Tmpfs`.
        Value::Object(members) => members.iter().all(|(key, value)| !key.starts_with('/') && is_empty(value)),
    }
}

impl Fields {
    pub fn new(members: Map<String, Value>) -> Self {
        Self { place: String::new(), members }
    }

    /// An object that was taken from the member `name`.
    pub fn below(&self, name: &str, members: Map<String, Value>) -> Self {
        Self { place: format!("{}{name}.", self.place), members }
    }

    pub fn path(&self, name: &str) -> String {
        format!("{}{name}", self.place)
    }

    /// Docker ignores the case of names.
    pub fn optional<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>> {
        let key = self.members.keys().find(|key| key.eq_ignore_ascii_case(name)).cloned();
        let read = |value| serde_json::from_value(value).map_err(|error| self.wrong(name, &error));
        let value = key.as_ref().and_then(|key| self.members.get(key)).cloned().map(read).transpose();
        key.map(|key| self.members.remove(&key));
        value
    }

    pub fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<T> {
        self.optional(name).map(Option::unwrap_or_default)
    }

    /// A text that is not empty.
    pub fn text(&mut self, name: &str) -> Result<Option<String>> {
        Ok(self.optional::<String>(name)?.filter(|text| !text.is_empty()))
    }

    /// A number that is not zero.
    pub fn number(&mut self, name: &str) -> Result<Option<i64>> {
        Ok(self.optional::<i64>(name)?.filter(|number| *number != 0))
    }

    /// A list of texts, or a single one.
    pub fn words(&mut self, name: &str) -> Result<Option<Vec<String>>> {
        match self.optional(name)? {
            Some(Value::String(word)) => Ok(Some(vec![word])),
            other => other.map(serde_json::from_value).transpose().map_err(|error| self.wrong(name, &error)),
        }
    }

    pub fn part(&mut self, name: &str) -> Result<Self> {
        self.take(name).map(|members| self.below(name, members))
    }

    /// The objects of a list.
    pub fn parts(&mut self, name: &str) -> Result<Vec<Self>> {
        Ok(self.take::<Vec<_>>(name)?.into_iter().map(|members| self.below(name, members)).collect())
    }

    /// Drops members that change nothing in a VM. `names` are separated by white space.
    pub fn ignore(&mut self, names: &str) {
        self.members.retain(|key, _| !names.split_whitespace().any(|name| name.eq_ignore_ascii_case(key)));
    }

    /// The members that say something.
    pub fn stated(&self) -> Map<String, Value> {
        self.members
            .iter()
            .filter(|(_, value)| !is_empty(value))
            .map(|(key, it)| (key.clone(), it.clone()))
            .collect()
    }

    pub fn wrong(&self, name: &str, why: &dyn std::fmt::Display) -> Error {
        Error::invalid(format!("{}: {why}", self.path(name)))
    }

    /// Refuses what is left.
    pub fn finish(self) -> Result<()> {
        let left = Vec::from_iter(self.stated().keys().map(|name| self.path(name)));
        if left.is_empty() {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "{}: not possible with VMs; /usr/share/doc/blixard/reference/docker-api.md lists the fields",
            left.join(", ")
        )))
    }
}
