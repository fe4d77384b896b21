//! A resolved compose project: its name, the services that take part, and their variables.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use super::assemble::{File, assemble};
use super::inputs::Inputs;
use super::interpolate::Interpolation;
use super::merge::{as_list, remove_replaced};
use super::reading::Reading;
use super::short_form::{implied, listed};
use super::variables::Variables;
use super::{dotenv, paths, words};
use crate::error::ManifestError;
use crate::fields::{map, pairs, text, texts, truth};
use crate::names::{docker_project, plain};
use crate::tree::{self, Entry, Node, Value};

/// What the files of a compose project mean to Docker Compose.
#[derive(Debug, Clone)]
pub struct Model {
    /// The name of the project as the user wrote it.
    pub name: String,
    /// The name of its application.
    pub application: String,
    /// Another name under which its application may exist, see `upgrade`.
    pub former_name: Option<String>,
    /// All but the services. Paths start from the project's folder, or are absolute.
    pub document: Node,
    /// The services that take part.
    pub active: Vec<Entry>,
    /// The services whose profiles are off.
    pub inactive: Vec<Entry>,
    /// The files and variables that it was made from.
    pub inputs: Inputs,
}

impl Model {
    /// Resolves the files of a project.
    ///
    /// # Errors
    /// A file cannot be read, or is not valid.
    pub fn resolve(mut files: Vec<File>, mut inputs: Inputs) -> Result<Self, ManifestError> {
        let given = given_name(&files, &mut inputs)?;
        let of_folder = || inputs.folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let name = given.clone().unwrap_or_else(of_folder);
        inputs.variables.insert("COMPOSE_PROJECT_NAME".into(), docker_project(&name));
        if let Some(extra) = &inputs.choice.extra {
            files.push(("the command line".into(), inputs.reading.located(tree::yaml(extra))?));
        }
        let mut document = assemble(files, &inputs.folder, &inputs.variables, &mut inputs.reading)?;
        let of_include = document.text_of("name").filter(|name| given.is_none() && !name.is_empty());
        let application = plain(of_include.unwrap_or(&name));
        let services = document.remove("services");
        let services = services.ok_or_else(|| inputs.reading.wrong(1, "the file has no services"))?;
        let mut services = inputs.reading.located(map(&services, "services"))?.to_vec();
        if services.is_empty() {
            let notes = &mut inputs.reading.notes;
            notes.empty_file.get_or_insert_with(|| notes.first_file.clone());
        }
        for service in &mut services {
            remove_replaced(&mut service.node);
            let own = service.node.get("profiles").map(|node| texts(node, "profiles"));
            inputs.reading.located(own.transpose())?;
        }
        let choice = &mut inputs.choice;
        let named = services.iter().filter(|service| choice.services.contains(&service.key));
        let off = named.filter(|service| !is_on(service, &choice.profiles));
        let further: Vec<String> = off.flat_map(profiles_of).map(str::to_owned).collect();
        choice.profiles.extend(further);
        let (mut active, inactive): (Vec<_>, _) =
            services.into_iter().partition(|service| is_on(service, &choice.profiles));
        for service in &mut active {
            finish(service, &inputs.folder, &mut inputs.reading)?;
        }
        Ok(Self { name, application, former_name: None, document, active, inactive, inputs })
    }

    /// Leaves only these services active, and those that they depend on. No names stand for all.
    ///
    /// # Errors
    /// One does not exist.
    pub fn select(&mut self, names: &[String]) -> Result<(), ManifestError> {
        if names.is_empty() {
            return Ok(());
        }
        let mut others: HashMap<&str, &Node> =
            self.active.iter().map(|service| (service.key.as_str(), &service.node)).collect();
        if let Some(name) = names.iter().find(|name| !others.contains_key(name.as_str())) {
            return Err(ManifestError::Usage {
                message: format!("there is no service {name:?}; there are {}", self.services().join(", ")),
                suggestion: "blixard compose config --services".into(),
            });
        }
        let (mut chosen, mut next) = (BTreeSet::new(), Vec::from_iter(names.iter().map(String::as_str)));
        while let Some(name) = next.pop() {
            if let Some(service) = others.remove(name) {
                chosen.insert(name.to_owned());
                next.extend(service.section("depends_on").iter().map(|entry| entry.key.as_str()));
                next.extend(implied(service).into_iter().map(|(name, _)| name));
            }
        }
        self.inactive.extend(self.active.extract_if(.., |service| !chosen.contains(&service.key)));
        for dependencies in self.active.iter_mut().filter_map(|service| service.node.get_mut("depends_on")) {
            dependencies.retain(|entry| chosen.contains(&entry.key));
        }
        Ok(())
    }

    /// The names of the services that take part.
    pub fn services(&self) -> Vec<String> {
        self.active.iter().map(|service| service.key.clone()).collect()
    }

    /// The profiles of all services.
    pub fn profiles(&self) -> Vec<String> {
        let all: BTreeSet<&str> = self.active.iter().chain(&self.inactive).flat_map(profiles_of).collect();
        all.into_iter().map(str::to_owned).collect()
    }

    /// The variables of a further env file, whose values may refer to the `known` ones.
    ///
    /// # Errors
    /// The file cannot be read, or is not valid.
    pub fn env_file(&self, path: &Path, known: &Variables) -> Result<Vec<(String, String)>, ManifestError> {
        let mut found = Variables::new();
        dotenv::read(path, &[known], &mut found, &mut self.inputs.reading.clone())?;
        Ok(found.into_iter().collect())
    }

    /// The variables of a service, with those of its env files. `None`: the variable is not set. Commands
    /// that start nothing do not call this, so that they work without those files.
    ///
    /// # Errors
    /// A file cannot be read, or is not valid.
    pub fn environment(
        &self,
        service: &Node,
        reading: &mut Reading,
    ) -> Result<BTreeMap<String, Option<String>>, ManifestError> {
        let own = service.get("environment").map(|node| pairs(node, "environment"));
        let own = reading.located(own.transpose())?.unwrap_or_default();
        let set: Variables =
            own.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect();
        let mut found = Variables::new();
        for item in listed(service, "env_file") {
            let path = reading.located(text(item.get("path").unwrap_or(item), "the path of an env_file"))?;
            let path = PathBuf::from(paths::absolute(&self.inputs.folder, path));
            let is_required = item.get("required").map_or(Ok(true), |node| truth(node, "required"));
            let read = match item.text_of("format") {
                None | Some("" | ".env") => dotenv::read,
                Some("raw") => dotenv::read_raw,
                Some(_) => return Err(reading.wrong(item.line, "env_file: the only `format` is raw")),
            };
            if reading.located(is_required)? || path.exists() {
                read(&path, &[&self.inputs.variables, &set], &mut found, reading)?;
            }
        }
        let mut all: BTreeMap<_, _> = found.into_iter().map(|(name, value)| (name, Some(value))).collect();
        all.extend(own);
        Ok(all)
    }
}

/// The name from the command line, from a variable, or from the last document that has one.
fn given_name(files: &[File], inputs: &mut Inputs) -> Result<Option<String>, ManifestError> {
    let Inputs { choice, variables, reading, .. } = inputs;
    let last = files.iter().rev().find_map(|(path, documents)| {
        Some((path, documents.iter().rev().find_map(|document| document.get("name"))?.clone()))
    });
    let (None, Some((path, mut name))) = (&choice.name, last) else { return Ok(choice.name.clone()) };
    Interpolation { offset: reading.notes.add_file(path), variables, reading }
        .apply(&mut name, &mut vec![])?;
    Ok(Some(reading.located(text(&name, "name"))?.to_owned()))
}

fn profiles_of(service: &Entry) -> Vec<&str> {
    listed(&service.node, "profiles").into_iter().filter_map(Node::as_text).collect()
}

fn is_on(service: &Entry, asked: &[String]) -> bool {
    let own = profiles_of(service);
    // An empty profile stands for the case that the user asks for none.
    own.is_empty()
        || (asked.is_empty() && own.contains(&""))
        || asked.iter().any(|profile| profile == "*" || own.contains(&profile.as_str()))
}

/// Gives the fields of a service that takes part their final form.
fn finish(service: &mut Entry, folder: &Path, reading: &mut Reading) -> Result<(), ManifestError> {
    let mut labels = Variables::new();
    for file in listed(&service.node, "label_file") {
        let path = paths::absolute(folder, reading.located(text(file, "label_file"))?);
        dotenv::read(Path::new(&path), &[], &mut labels, reading)?;
    }
    if let Some(&Node { line, .. }) = service.node.get("label_file") {
        let of_files = labels.iter().map(|(name, value)| Node::of_text(line, format!("{name}={value}")));
        let all = of_files.chain(service.node.remove("labels").into_iter().flat_map(as_list)).collect();
        service.node.set("labels", Node::new(line, Value::List(all)));
    }
    for Entry { key, node, .. } in service.node.entries_mut() {
        let place = format!("services.{}.{key}", service.key);
        match key.as_str() {
            "command" | "entrypoint" => split(node, &place, reading)?,
            "pre_start" | "post_start" | "pre_stop" => {
                let mut commands = node.items_mut().iter_mut().filter_map(|hook| hook.get_mut("command"));
                commands.try_for_each(|command| split(command, &place, reading))?;
            }
            "dns" | "extra_hosts" => {
                // A variable that is not set leaves an empty item.
                let items = as_list(node.take()).into_iter().filter(|item| item.as_text() != Some(""));
                node.value = Value::List(items.collect());
            }
            _ => {}
        }
    }
    Ok(())
}

/// Turns a command that is one text into its words.
fn split(node: &mut Node, place: &str, reading: &mut Reading) -> Result<(), ManifestError> {
    let Some(text) = node.as_text() else { return Ok(()) };
    let Some(command) = words::split(text) else {
        return Err(
            reading.wrong(node.line, format!("{place}: a quote has no end, or a backslash comes last"))
        );
    };
    if let Some(operator) = command.operator {
        let what = format!("ends before `{operator}`, as in Docker; for a shell, write sh -c '...'");
        reading.notes.add(node.line, place, &what);
    }
    node.value = Value::List(command.words.into_iter().map(|word| Node::of_text(node.line, word)).collect());
    reading.count(node.line, node.size())
}
