//! Merges the variables into the file with `config`, which also knows where each value comes from.

use std::collections::BTreeMap;
use std::error::Error;

use config::{Config, Value, ValueKind};
use serde::Deserialize;

use crate::shape::Kind;
use crate::{Program, log};

/// All settings are below this key, because `config` would split the outermost keys of a file at dots.
const ROOT: &str = "settings";

/// The file and the variables together. A variable is one text here, so it replaces a whole table.
#[derive(Default)]
pub struct Layers(Value);

impl Layers {
    /// Merges the layers. Also returns their values, with the types that `settings` give the variables.
    pub fn merge(
        program: &Program,
        settings: &[(String, Kind)],
        file: &toml::Table,
        mut variables: BTreeMap<String, String>,
        warnings: &mut Vec<String>,
    ) -> Result<(Self, toml::Value), Box<dyn Error>> {
        let lowest = Value::deserialize(toml::Value::Table(file.clone()))?;
        let mut builder = Config::builder().set_default(ROOT, lowest)?;
        variables.retain(|_, text| !text.is_empty());
        // This variable may be meant for another program, so a value that does not fit is no error.
        let shared = variables.get_key_value(program.log_variable);
        let level = shared.filter(|(_, level)| log::is_level(level));
        if shared.is_some() && level.is_none() {
            warnings.push(format!("the variable {} is not a level and is ignored", program.log_variable));
        }
        let level = level.map(|(name, level)| (name.clone(), level.clone()));
        for (key, kind) in settings {
            let own = variables.remove_entry(&program.variable(key));
            let Some((name, text)) = own.or(level.clone().filter(|_| key == "log.level")) else { continue };
            if matches!(kind, Kind::List) && file.contains_key(key.as_str()) {
                warnings.push(format!("the variable {name} replaces the list {key} of the file"));
            }
            // `config` would replace a wrong value in the place of a table, and so hide that mistake.
            if key.split_once('.').and_then(|(table, _)| file.get(table)).is_none_or(toml::Value::is_table) {
                builder = builder.set_override(format!("{ROOT}.{key}"), Value::new(Some(&name), text))?;
            }
        }
        // Kubernetes, for example, sets variables that begin with the name of a service.
        let unknown = variables.keys().filter(|name| name.starts_with(program.prefix));
        warnings.extend(unknown.map(|name| format!("the variable {name} is not a setting and is ignored")));

        let layers = Self(builder.build()?.cache.into_table()?.remove(ROOT).unwrap_or_default());
        // Settings are decoded from TOML, because `config` would accept a text as a number.
        let mut all: toml::Value = layers.0.clone().try_deserialize()?;
        for (key, kind) in settings.iter().filter(|(key, _)| layers.variable(key).is_some()) {
            if let Some(value) = key.split('.').try_fold(&mut all, |table, key| table.get_mut(key)) {
                *value = from_text(value.as_str().unwrap_or_default(), *kind);
            }
        }
        Ok((layers, all))
    }

    /// The variable that sets this field, or the list or table that contains it.
    pub fn variable(&self, field: &str) -> Option<&str> {
        let found = field.split(['.', '[']).try_fold(&self.0, |value, key| match &value.kind {
            ValueKind::Table(table) => table.get(key),
            _ => Some(value),
        });
        found?.origin()
    }
}

/// The value of a variable. One that does not fit stays text, and is refused like text in the file.
fn from_text(text: &str, kind: Kind) -> toml::Value {
    use toml::Value;
    let plain = |text: &str| Value::String(text.to_owned());
    match kind {
        Kind::Text | Kind::Choice(_) => plain(text),
        Kind::Any if !text.starts_with(['[', '{']) => plain(text),
        Kind::List if !text.starts_with('[') || text.parse::<Value>().is_err() => {
            Value::Array(text.split(',').map(str::trim).filter(|one| !one.is_empty()).map(plain).collect())
        }
        Kind::Switch if text == "0" || text == "1" => Value::Boolean(text == "1"),
        _ => text.parse().unwrap_or_else(|_| plain(text)),
    }
}
