//! A project as `docker compose config` prints it. The result is a compose file with the same meaning.

use std::collections::BTreeSet;

use serde_json::{Map, Value as Json, json};

use super::project::Model;
use super::reading::Reading;
use super::short_form::{listed, mount, source};
use super::types::{self, SETTINGS, Type};
use super::{long_form, paths};
use crate::error::ManifestError;
use crate::fields::{pairs, truth};
use crate::names::{docker_project, usual_image};
use crate::syntax::tmpfs::{parse_bytes, parse_mode};
use crate::syntax::units::parse_duration;
use crate::tree::{Entry, Node, Value};

/// About how much memory a port takes in the long form.
const PORT_BYTES: usize = 512;

/// Docker leaves the `x-` fields of services out of JSON, and a missing command out of YAML.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Json,
    Yaml,
}

impl Model {
    /// The value of `config --format json`.
    ///
    /// # Errors
    /// An env file cannot be read, or is not valid.
    pub fn to_json(&self) -> Result<Json, ManifestError> {
        self.printed(Form::Json)
    }

    /// The value of `config --format yaml`.
    ///
    /// # Errors
    /// An env file cannot be read, or is not valid.
    pub fn to_yaml(&self) -> Result<Json, ManifestError> {
        self.printed(Form::Yaml)
    }

    /// The volumes that the services use, by their names in the file.
    pub fn volumes(&self) -> Vec<String> {
        self.used("volumes").into_iter().map(str::to_owned).collect()
    }

    /// The networks that the services use, by their names in the file.
    pub fn networks(&self) -> Vec<String> {
        self.used("networks").into_iter().map(str::to_owned).collect()
    }

    /// The image of each service.
    pub fn images(&self) -> Vec<String> {
        let image = |Entry { key, node, .. }: &Entry| {
            node.text_of("image").map_or_else(|| usual_image(&self.application, key), str::to_owned)
        };
        self.active.iter().map(image).collect()
    }

    fn used(&self, kind: &str) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        for Entry { node, .. } in &self.active {
            let items = [node].into_iter().chain(node.get("build")).flat_map(|node| listed(node, kind));
            match kind {
                "networks" if long_form::uses_default_network(node) => names.extend(["default"]),
                "networks" => names.extend(node.section(kind).iter().map(|entry| entry.key.as_str())),
                "volumes" => names.extend(items.map(mount).filter(|one| !one.is_bind).map(|one| one.source)),
                _ => names.extend(items.map(source)),
            }
        }
        names.remove("");
        names
    }

    fn printed(&self, form: Form) -> Result<Json, ManifestError> {
        let (mut document, mut reading) = (self.document.clone(), self.inputs.reading.clone());
        document.set("services", Node::new(1, Value::Map(self.active.clone())));
        paths::change_all(&mut document, &|path| paths::absolute(&self.inputs.folder, path));
        let extensions = document.entries().iter().filter(|entry| entry.key.starts_with("x-"));
        let mut all: Map<_, _> =
            extensions.map(|entry| (entry.key.clone(), long_form::extension(&entry.node))).collect();
        let name = docker_project(&self.name);
        let default = Entry::new("default", Node::new(1, Value::Null));
        for kind in ["networks", "volumes", "secrets", "configs"] {
            let mut used = self.used(kind);
            let entries =
                document.section(kind).iter().chain([&default]).filter(|entry| used.remove(&*entry.key));
            let entries: Map<_, _> =
                entries.map(|entry| (entry.key.clone(), long_form::resource(kind, entry, &name))).collect();
            all.extend((!entries.is_empty()).then(|| (kind.to_owned(), entries.into())));
        }
        let mut services = Map::new();
        for Entry { key, node, .. } in document.section("services") {
            services.insert(key.clone(), self.service(node, &mut reading)?);
        }
        all.extend([("name".into(), name.into()), ("services".into(), services.into())]);
        Ok(typed(all.into(), &[], form).unwrap_or_default())
    }

    fn service(&self, node: &Node, reading: &mut Reading) -> Result<Json, ManifestError> {
        reading.count(node.line, long_form::port_count(node) * PORT_BYTES)?;
        let mut service = long_form::service(node);
        let args = node.get("build").and_then(|build| build.get("args"));
        if let Some((args, printed)) = args.zip(service.pointer_mut("/build/args")) {
            let mut all = Map::new();
            for (name, value) in reading.located(pairs(args, "args"))? {
                all.remove(&name);
                if let Some(value) = value.or_else(|| self.inputs.variables.get(&name).cloned()) {
                    reading.count(args.line, value.len())?;
                    all.insert(name, value.into());
                }
            }
            *printed = all.into();
        }
        if let Json::Object(fields) = &mut service {
            fields.insert("environment".into(), json!(self.environment(node, reading)?));
            for name in ["command", "entrypoint"] {
                fields.entry(name).or_insert(Json::Null);
            }
        }
        Ok(service)
    }
}

/// Gives the texts at and below `path` their types. `None`: the value is a default, which is not printed.
fn typed(value: Json, path: &[&str], form: Form) -> Option<Json> {
    let (kind, field) = (types::of(path), path.last().copied().unwrap_or_default());
    let is_named_by_user =
        kind == Type::Setting || matches!(path, [_, _] | [_, _, "networks" | "depends_on", _]);
    let is_command = matches!(path, [_, _, "command" | "entrypoint"]);
    match value {
        _ if field.starts_with("x-") && !is_named_by_user => {
            (form == Form::Yaml || path.len() == 1).then(|| escaped(value))
        }
        Json::Null => (is_named_by_user || (is_command && form == Form::Json)).then_some(value),
        Json::String(text) if text.is_empty() && !is_named_by_user => None,
        Json::String(text) => match scalar(&text, kind, path) {
            Some(value) if matches!(kind, Type::Flag | Type::Amount | Type::Bytes) => {
                (![json!(false), json!(0), json!("0")].contains(&value)).then_some(value)
            }
            value => value.or_else(|| Some(escaped(text.into()))),
        },
        Json::Array(items) if items.is_empty() && !is_command => None,
        Json::Array(items) => {
            Some(items.into_iter().map(|item| typed(item, path, form).unwrap_or(json!(""))).collect())
        }
        Json::Object(fields) => {
            let is_collection =
                SETTINGS.contains(&field) || ["depends_on", "networks", "ulimits"].contains(&field);
            if fields.is_empty() && is_collection && !is_named_by_user {
                return None;
            }
            let one = |(name, value): (String, Json)| {
                Some((name.replace('$', "$$"), typed(value, &[path, &[&name]].concat(), form)?))
            };
            Some(fields.into_iter().filter_map(one).collect())
        }
        _ => Some(value),
    }
}

/// Doubles each `$`, so that it begins no variable when the result is read again.
fn escaped(value: Json) -> Json {
    match value {
        Json::String(text) => text.replace('$', "$$").into(),
        Json::Array(items) => items.into_iter().map(escaped).collect(),
        Json::Object(fields) => fields.into_iter().map(|(name, value)| (name, escaped(value))).collect(),
        _ => value,
    }
}

/// `None`: the value stays a text.
fn scalar(text: &str, kind: Type, path: &[&str]) -> Option<Json> {
    Some(match kind {
        Type::Text | Type::Setting => return None,
        Type::Flag | Type::Truth => truth(&Node::of_text(0, text), "").ok()?.into(),
        Type::Amount | Type::Number => text.parse::<f64>().ok()?.to_string().parse().ok()?,
        Type::Bytes => parse_bytes(text).ok()?.to_string().into(),
        Type::Duration => duration(parse_duration(text).ok()?.as_millis()).into(),
        Type::Mode => {
            let mode = parse_mode(text).ok()?;
            if path.ends_with(&["tmpfs", "mode"]) { mode.into() } else { format!("0{mode:o}").into() }
        }
    })
}

fn duration(ms: u128) -> String {
    let seconds = format!("{}.{:03}", ms / 1000 % 60, ms % 1000);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    match (ms / 3_600_000, ms / 60_000 % 60) {
        _ if (1..1000).contains(&ms) => format!("{ms}ms"),
        (0, 0) => format!("{seconds}s"),
        (0, minutes) => format!("{minutes}m{seconds}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
    }
}
