//! Reads settings from a file and from variables, and collects everything that is wrong with them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde_path_to_error::Segment;
use toml::{Table, Value};

use crate::layers::Layers;
use crate::log::LogSettings;
use crate::shape::{self, Kind};
use crate::{Loaded, Problem, Problems, Program};

/// Maximum number of invalid values that are reported.
const PROBLEMS_MAX: usize = 200;

/// Settings that were read but are not accepted yet.
pub struct Reading {
    program: &'static Program,
    file: Option<String>,
    layers: Layers,
    /// The values from the file and the variables, by their keys.
    values: BTreeMap<String, Value>,
    problems: Vec<Problem>,
    warnings: Vec<String>,
}

impl Program {
    /// Reads the file, and then the variables of this process, which take precedence. Wrong values are left
    /// out, so that the caller can check the others.
    pub fn read<T: DeserializeOwned + Default>(&'static self, file: Option<&Path>) -> (T, Reading) {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        self.read_with(file, std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect())
    }

    /// Like [`Self::read`], but a file that is missing, or in a folder that is closed to this user, gives
    /// only a warning.
    pub fn read_optional<T: DeserializeOwned + Default>(&'static self, file: Option<&Path>) -> (T, Reading) {
        if let Some(path) = file
            && let Err(error) = path.metadata()
        {
            let (settings, mut reading) = self.read::<T>(None);
            reading.warnings.push(format!("the settings in {} are not used: {error}", path.display()));
            return (settings, reading);
        }
        self.read(file)
    }

    /// Like [`Self::read`], with these variables.
    pub fn read_with<T: DeserializeOwned + Default>(
        &'static self,
        file: Option<&Path>,
        variables: BTreeMap<String, String>,
    ) -> (T, Reading) {
        let (table, problems) = file.map(crate::file::parse).unwrap_or_default();
        let mut reading = Reading {
            program: self,
            file: file.map(|path| path.display().to_string()),
            layers: Layers::default(),
            values: BTreeMap::new(),
            problems,
            warnings: Vec::new(),
        };
        let settings = shape::settings::<T>();
        let mut all = Value::Table(Table::new());
        match Layers::merge(self, &settings, &table, variables, &mut reading.warnings) {
            Ok(merged) => (reading.layers, all) = merged,
            Err(error) => reading.wrong_table("settings", &error.to_string(), "a file in TOML"),
        }
        flatten("", &all, &mut reading.values);
        reading.check_numbers(&mut all);
        (reading.decode(all, &settings), reading)
    }
}

impl Reading {
    /// Notes a wrong setting.
    pub fn wrong(&mut self, field: &str, value: impl Display, reason: &str, allowed: &str) {
        let value = value.to_string();
        let mut problem = Problem::new(field, Some(&value), reason, allowed);
        // Any other value comes from an option.
        let is_read = |read: &Value| shown(read).as_ref() == Some(&value);
        let listed = |read: &Value| read.as_array().is_some_and(|list| list.iter().any(is_read));
        if self.values.get(field).is_some_and(|read| is_read(read) || listed(read)) {
            problem.origin = self.origin(field);
        }
        self.problems.push(problem);
    }

    /// Notes a wrong table, or a problem that has no value to show.
    pub fn wrong_table(&mut self, field: &str, reason: &str, allowed: &str) {
        self.refuse(field, None, reason, allowed);
    }

    /// Notes a setting that does not work as it is written, but with which the program starts.
    pub fn warn(&mut self, text: impl Display) {
        self.warnings.push(text.to_string());
    }

    /// Notes a number that is outside of its range.
    pub fn within<N: PartialOrd + Display>(&mut self, field: &str, value: N, range: &RangeInclusive<N>) {
        if !range.contains(&value) {
            let reason = if value < *range.start() { "is too small" } else { "is too large" };
            self.wrong(field, value, reason, &format!("{} to {}", range.start(), range.end()));
        }
    }

    /// Whether the file or a variable sets something in this table.
    pub fn has_table(&self, table: &str) -> bool {
        self.values.keys().any(|key| key.split_once('.').is_some_and(|(first, _)| first == table))
    }

    /// Notes that an option sets this setting, so that a change in the file has no effect.
    pub fn overridden(&mut self, field: &str) {
        self.values.remove(field);
    }

    /// Checks the settings of the log from the options and from [`Program::read`]. The result may be used
    /// once [`Self::accept`] has succeeded.
    pub fn load(&mut self, options: LogSettings, read: LogSettings) -> Loaded {
        let log = options.over(read, self);
        Loaded::new(self.program, log, self.values.clone(), self.warnings.clone())
    }

    /// Ends the checks.
    ///
    /// # Errors
    /// Everything that is wrong.
    pub fn accept(self) -> Result<(), Problems> {
        if self.problems.is_empty() { Ok(()) } else { Err(Problems(self.problems)) }
    }

    /// [`Self::load`] and [`Self::accept`] in one step.
    ///
    /// # Errors
    /// Everything that is wrong.
    pub fn finish(mut self, options: LogSettings, read: LogSettings) -> Result<Loaded, Problems> {
        let loaded = self.load(options, read);
        self.accept().map(|()| loaded)
    }

    fn origin(&self, field: &str) -> Option<String> {
        self.layers.variable(field).or(self.file.as_deref()).map(str::to_owned)
    }

    fn refuse(&mut self, field: &str, value: Option<&Value>, reason: &str, allowed: &str) {
        let problem = Problem::new(field, value.and_then(shown).as_deref(), reason, allowed);
        self.problems.push(Problem { origin: self.origin(field), ..problem });
    }

    fn check_numbers(&mut self, all: &mut Value) {
        for (key, number) in self.program.numbers() {
            let Some(value) = self.values.get(&key).cloned() else { continue };
            let reason = match value.as_integer() {
                None => "is not a whole number",
                Some(value) if value < i64::from(number.least) => "is too small",
                Some(value) if value > i64::from(number.most) => "is too large",
                Some(_) => continue,
            };
            self.refuse(&key, Some(&value), reason, &number.allowed());
            if let Some((table, name)) = key.split_once('.')
                && let Some(Value::Table(table)) = all.get_mut(table)
            {
                table.remove(name);
            }
        }
    }

    /// serde stops at the first wrong value, so each one is removed and the rest is decoded again.
    fn decode<T: DeserializeOwned + Default>(&mut self, mut all: Value, settings: &[(String, Kind)]) -> T {
        let mut removed = BTreeMap::new();
        while self.problems.len() < PROBLEMS_MAX {
            let error = match serde_path_to_error::deserialize(all.clone()) {
                Ok(value) => return value,
                Err(error) => error,
            };
            let path: Vec<&Segment> = error.path().iter().collect();
            let mut field = String::new();
            let value = take_out(&mut all, &path, &mut field, &mut removed);
            // A table from which a wrong value was removed may now lack it.
            let inside = format!("{field}.");
            if value.is_none() || !self.problems.iter().any(|known| known.field.starts_with(&inside)) {
                let kind = settings.iter().find(|(key, _)| *key == field).map(|(_, kind)| *kind);
                self.explain(&field, value.as_ref(), kind, error.inner().message());
            }
            if value.is_none() {
                break;
            }
        }
        T::default()
    }

    fn explain(&mut self, field: &str, value: Option<&Value>, kind: Option<Kind>, message: &str) {
        let (reason, expected) = message.rsplit_once(", expected ").unwrap_or((message, ""));
        let expected = expected.trim_start_matches("one of ").replace('`', "");
        if reason.starts_with("unknown field") {
            // The value is not shown: the key may be a misspelling of one with a secret.
            return self.refuse(field, None, "there is no such setting", &expected);
        }
        let allowed = allowed(reason, &expected, kind);
        let reason = match kind {
            _ if reason.starts_with("invalid type") => "has the wrong type",
            Some(Kind::Choice(_)) => "is not known",
            _ => reason,
        };
        self.refuse(field, value, reason, &allowed);
    }
}

/// Describes the allowed values of a setting. `expected` is what serde expects, and may be empty.
pub(crate) fn allowed(reason: &str, expected: &str, kind: Option<Kind>) -> String {
    match expected {
        "" if reason.contains("socket address") => "ADDRESS:PORT, such as 192.0.2.1:7440".into(),
        "" if reason.contains("IP address") => "an IP address, such as 192.0.2.1".into(),
        "" => kind.map_or_else(|| "see the reference of settings".into(), Kind::allowed),
        "u8" | "u16" | "u32" | "u64" | "usize" => "a whole number that is not negative".into(),
        "a boolean" => Kind::Switch.allowed(),
        "a sequence" => Kind::List.allowed(),
        _ if expected.starts_with("struct ") => Kind::Map.allowed(),
        _ => expected.into(),
    }
}

fn flatten(prefix: &str, table: &Value, values: &mut BTreeMap<String, Value>) {
    for (key, value) in table.as_table().into_iter().flatten() {
        match value {
            Value::Table(_) => flatten(&format!("{prefix}{key}."), value, values),
            value => drop(values.insert(format!("{prefix}{key}"), value.clone())),
        }
    }
}

/// A value as messages show it. Tables and lists are not shown, because they may contain secrets.
fn shown(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Array(_) | Value::Table(_) => None,
        other => Some(other.to_string()),
    }
}

/// Removes the value at `path`, or the last one on the way there, and appends its key to `field`. `removed`
/// counts the elements that were removed from each list, so that the key has the position in the file.
fn take_out(
    from: &mut Value,
    path: &[&Segment],
    field: &mut String,
    removed: &mut BTreeMap<String, usize>,
) -> Option<Value> {
    let (first, rest) = path.split_first()?;
    match (from, first) {
        (Value::Table(table), Segment::Map { key }) => {
            let inner = table.get_mut(key)?;
            if !field.is_empty() {
                field.push('.');
            }
            field.push_str(key);
            take_out(inner, rest, field, removed).or_else(|| table.remove(key))
        }
        (Value::Array(list), Segment::Seq { index }) => {
            let (inner, name) = (list.get_mut(*index)?, field.clone());
            let position = index + removed.get(&name).copied().unwrap_or(0);
            field.push_str(&format!("[{position}]"));
            take_out(inner, rest, field, removed).or_else(|| {
                *removed.entry(name).or_default() += 1;
                Some(list.remove(*index))
            })
        }
        _ => None,
    }
}
