//! The section `build` of a compose service, for a build in a VM. Docker reads the files itself.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use blixard_api::platform::amd64_level;

use super::fields::{items, map, pairs, text, texts, truth};
use super::model::paths::{absolute, is_remote};
use super::model::project::Model;
use super::model::short_form::source;
use super::tree::{Entry, Node, Problem, problem};

/// Where the Dockerfile is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Place {
    /// In the context, with its usual name.
    #[default]
    Usual,
    /// In this file, or in standard input for `-`.
    File(PathBuf),
    /// This is its text.
    Inline(String),
}

/// Where the content of a secret is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Secret {
    /// In this file.
    File(PathBuf),
    /// This is it.
    Value(String),
}

/// How to build the image of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Section {
    /// The folder with the files that `COPY` can read.
    pub context: PathBuf,
    /// Where the Dockerfile is.
    pub dockerfile: Place,
    /// Further names of the image.
    pub tags: Vec<String>,
    /// Values for `ARG`.
    pub args: BTreeMap<String, String>,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// The stage to build. Absent: the last one.
    pub target: Option<String>,
    /// Every step runs, even if the cache has its result.
    pub no_cache: bool,
    /// The registry is asked for each base image that has one.
    pub pull: bool,
    /// `RUN` has no network.
    pub offline: bool,
    /// The secrets by their ids.
    pub secrets: BTreeMap<String, Secret>,
}

/// The sections by the names of their services. An error counts only when a VM has to build that service.
pub fn sections(model: &Model) -> BTreeMap<String, Result<Section, String>> {
    let one = |service: &Entry| {
        let section = read(model, service.node.get("build")?);
        Some((service.key.clone(), model.inputs.reading.located(section).map_err(|error| error.to_string())))
    };
    model.active.iter().filter_map(one).collect()
}

fn read(model: &Model, build: &Node) -> Result<Section, Problem> {
    let refused = |node: &Node, what: &str| problem(node.line, format!("a build in a VM has no {what}"));
    let context = build.as_text().or(build.text_of("context")).unwrap_or(".");
    if is_remote(context) {
        return Err(refused(build, "remote context"));
    }
    let mut section =
        Section { context: absolute(&model.inputs.folder, context).into(), ..Section::default() };
    let fields = if build.as_text().is_some() { &[] } else { map(build, "build")? };
    for Entry { key, node, .. } in fields {
        match key.as_str() {
            "context" => {}
            "dockerfile" => section.dockerfile = Place::File(section.context.join(text(node, key)?)),
            "dockerfile_inline" => section.dockerfile = Place::Inline(text(node, key)?.to_owned()),
            "tags" => section.tags = texts(node, key)?,
            "args" => {
                for (name, value) in pairs(node, key)? {
                    let value = value.or_else(|| model.inputs.variables.get(&name).cloned());
                    section.args.extend(value.map(|value| (name, value)));
                }
            }
            "labels" => {
                let labels = pairs(node, key)?.into_iter();
                section.labels = labels.map(|(name, value)| (name, value.unwrap_or_default())).collect();
            }
            "target" => section.target = Some(text(node, key)?.to_owned()).filter(|stage| !stage.is_empty()),
            "no_cache" => section.no_cache = truth(node, key)?,
            "pull" => section.pull = truth(node, key)?,
            "network" => match text(node, key)? {
                "none" => section.offline = true,
                "default" | "host" => {}
                other => return Err(refused(node, &format!("network {other:?}"))),
            },
            "platforms" if texts(node, key)?.iter().all(|name| amd64_level(name) == Some(1)) => {}
            "platforms" => return Err(refused(node, "other platform than linux/amd64")),
            "secrets" => {
                for item in items(node) {
                    let id = item.text_of("target").unwrap_or(source(item));
                    section.secrets.insert(id.to_owned(), secret(model, item)?);
                }
            }
            _ if key.starts_with("x-") => {}
            _ => return Err(refused(node, &format!("`{key}`"))),
        }
    }
    Ok(section)
}

fn secret(model: &Model, item: &Node) -> Result<Secret, Problem> {
    let defined = model.document.get("secrets").and_then(|all| all.get(source(item)));
    let file = |path| Secret::File(Path::new(&absolute(&model.inputs.folder, path)).to_owned());
    let variable = |name: &str| model.inputs.variables.get(name).cloned().map(Secret::Value);
    defined
        .and_then(|it| it.text_of("file").map(file).or_else(|| variable(it.text_of("environment")?)))
        .ok_or_else(|| {
            problem(item.line, format!("the secret {} needs a file, or a variable that is set", source(item)))
        })
}
