//! Finds and reads the file, and what it refers to on this computer.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

pub use super::model::inputs::Choice;
use super::model::inputs::{Inputs, folder_of};
use super::model::project::Model;
use super::model::upgrade;
use super::storage::files;
use super::tree::{Node, problem};
use super::wanted::{Recipe, Wanted};
use super::{build, compose, documents, names, own};
use crate::error::ManifestError;
use crate::local::env_file;

/// A file that was read.
pub struct Loaded {
    /// What it asks for.
    pub wanted: Wanted,
    /// The folder that its paths start from.
    pub base: PathBuf,
    /// Its project, if it is a compose file.
    pub model: Option<Model>,
}

/// What files say, before it is translated to VMs.
enum Content {
    Compose(Box<Model>),
    Own(PathBuf, Vec<Node>),
}

/// Reads a file in our own format, or compose files. `-` is standard input. Without `paths`, it looks for
/// compose files as Docker does.
///
/// # Errors
/// A file cannot be read, or asks for something that is not possible.
pub fn load(paths: &[PathBuf], choice: &Choice) -> Result<Loaded, ManifestError> {
    match content(paths, choice)? {
        Content::Compose(model) => Loaded::of_model(*model),
        Content::Own(path, documents) => load_own(&path, &documents, choice),
    }
}

/// Like [`load`], but does not judge whether VMs can run the project.
///
/// # Errors
/// A file cannot be read, or is no valid compose file.
pub fn compose_model(paths: &[PathBuf], choice: &Choice) -> Result<Model, ManifestError> {
    match content(paths, choice)? {
        Content::Compose(model) => Ok(*model),
        Content::Own(path, _) => Err(documents::wrong(&path, &problem(1, "the file has no services"))),
    }
}

fn content(paths: &[PathBuf], choice: &Choice) -> Result<Content, ManifestError> {
    // A `.env` beside a file in our own format is not read, because it may have another syntax.
    let searched = paths.is_empty().then(|| Inputs::find(paths, choice)).transpose()?;
    let mut files = vec![];
    for path in searched.as_ref().map_or(paths, |inputs| &inputs.files) {
        files.push((path.clone(), documents::read(path)?));
    }
    let has = |key: &str| files.iter().flat_map(|(_, documents)| documents).any(|one| one.get(key).is_some());
    let (is_compose, is_own) = (has("services") || has("include"), has("vms"));
    match files.as_mut_slice() {
        [(path, documents)] if !is_compose => Ok(Content::Own(path.clone(), std::mem::take(documents))),
        [_, _, ..] if is_own => Err(ManifestError::Usage {
            message: "a file with `vms` is not a compose file, so it cannot be merged with others".into(),
            suggestion: "name one file".into(),
        }),
        _ => {
            let inputs = searched.map_or_else(|| Inputs::find(paths, choice), Ok)?;
            let former = upgrade::name(paths, choice, &files).map(|name| names::plain(&name));
            let mut model = Model::resolve(files, inputs)?;
            model.former_name = former.filter(|name| *name != names::plain(&model.name));
            Ok(Content::Compose(Box::new(model)))
        }
    }
}

fn load_own(path: &PathBuf, documents: &[Node], choice: &Choice) -> Result<Loaded, ManifestError> {
    if documents::are_empty(documents) {
        return Err(documents::wrong(path, &problem(1, "the file is empty")));
    }
    let base = folder_of(std::slice::from_ref(path), choice)?;
    let folder = base.file_name().unwrap_or_default().to_string_lossy();
    let stem = path.file_stem().filter(|_| path != Path::new("-"));
    let usual = stem.map(|stem| usual_name(&folder, &stem.to_string_lossy()));
    let wanted = own::read(documents, usual.as_deref(), &|name| std::env::var(name).ok());
    let mut wanted = wanted.map_err(|error| documents::wrong(path, &error))?;
    wanted.notes.first_file.clone_from(path);
    let has_vms = !wanted.services.is_empty() || !wanted.jobs.is_empty();
    if !has_vms && wanted.volumes.is_empty() && wanted.networks.is_empty() && wanted.quota.is_none() {
        wanted.notes.empty_file = Some(path.clone());
    }
    Ok(Loaded { wanted, base, model: None })
}

/// The name of an application whose file does not name it. Files of different people are often called alike,
/// and a folder may have several files.
fn usual_name(folder: &str, stem: &str) -> String {
    let (folder, stem) = (names::plain(folder), names::plain(stem));
    if folder.is_empty() || folder == stem { stem } else { format!("{folder}-{stem}") }
}

impl Loaded {
    /// Translates a compose project to VMs.
    ///
    /// # Errors
    /// It asks for something that is not possible.
    pub fn of_model(model: Model) -> Result<Self, ManifestError> {
        let mut wanted = model.inputs.reading.located(compose::read(&model))?;
        let Choice { name, profiles, env_files, project_directory, .. } = model.inputs.choice.clone();
        wanted.recipe = Recipe {
            files: model.inputs.files.clone(),
            env_files,
            project_directory,
            profiles,
            has_chosen_name: name.is_some(),
            builds: build::sections(&model),
        };
        wanted.former_name.clone_from(&model.former_name);
        Ok(Self { wanted, base: model.inputs.folder.clone(), model: Some(model) })
    }

    /// Reads the files with variables, and finds the files that VMs get.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn complete(mut self) -> Result<Wanted, ManifestError> {
        if let Some(model) = &self.model {
            add_environments(&mut self.wanted, model)?;
        }
        for service in self.wanted.services.iter_mut().chain(&mut self.wanted.jobs) {
            let mut variables = vec![];
            for (path, required) in &service.env_files {
                let path = self.base.join(path);
                if *required || path.exists() {
                    variables.extend(env_file::read(&path)?);
                }
            }
            // A later file wins over an earlier one, and the service itself over both.
            for (name, value) in variables.into_iter().rev() {
                service.spec.env.entry(name).or_insert(value);
            }
            blixard_api::upgrade::spelling::make_typed(&mut service.spec);
        }
        self.wanted.warnings.clear();
        files::complete(&mut self.wanted, &self.base, self.model.is_some())?;
        self.wanted.warnings.splice(..0, self.wanted.notes.lines());
        Ok(self.wanted)
    }
}

/// Gives the services of a compose project the variables of their env files.
fn add_environments(wanted: &mut Wanted, model: &Model) -> Result<(), ManifestError> {
    let mut reading = model.inputs.reading.clone();
    reading.notes = std::mem::take(&mut wanted.notes);
    let nodes: HashMap<_, _> = model.active.iter().map(|entry| (&entry.key, &entry.node)).collect();
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        let Some(node) = nodes.get(&service.name).copied() else { continue };
        for (name, value) in model.environment(node, &mut reading)? {
            if let Some(value) = value {
                service.spec.env.entry(name).or_insert(value);
            } else if !name.is_empty() && !service.spec.env.contains_key(&name) {
                service.spec.process.unset_env.insert(name);
            }
        }
    }
    wanted.notes = reading.notes;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_same_name_in_different_folders_are_different_applications() {
        let names = [("Alice's shop", "app"), ("bob", "app"), ("bob", "db"), ("shop", "shop"), ("", "app")]
            .map(|(folder, stem)| usual_name(folder, stem));
        assert_eq!(names, ["alices-shop-app", "bob-app", "bob-db", "shop", "app"]);
    }

    fn read(text: &str) -> Result<Wanted, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("compose.yaml");
        std::fs::write(&path, text).unwrap();
        load(&[path], &Choice::default()).and_then(Loaded::complete).map_err(|error| error.to_string())
    }

    #[test]
    fn a_refusal_lists_all_that_is_wrong() {
        let file = "services:\n  a:\n    image: a\n    network_mode: host\n    devices:\n      - /dev/dri\n      \
                    - /dev/kvm\n  b:\n    image: b\n    volumes: ['/proc:/host']\n    pid: host\n";
        let lines = |text: &str| {
            let error = read(text).unwrap_err();
            let number = |rest: &str| rest.split_once(':').unwrap().0.parse::<u32>().unwrap();
            Vec::from_iter(error.split("compose.yaml, line ").skip(1).map(number))
        };
        assert_eq!(lines(file), [4, 6, 7, 10, 11]);
        let unreadable = "  c:\n    image: c\n    restart: often\n    uts: host\n    platform: linux/arm64\n";
        assert_eq!(lines(&format!("{file}{unreadable}")), [4, 6, 7, 10, 11, 14, 15, 16]);
    }

    #[test]
    fn the_socket_of_docker_is_no_file_of_this_computer() {
        let file = "services:\n  a: {image: a, volumes: ['/var/run/docker.sock:/tmp/d.sock']}\n  \
                    b: {image: a, volumes_from: ['a:ro']}";
        for (service, read_only) in read(file).unwrap().services.iter().zip([false, true]) {
            let socket = blixard_api::attachments::DockerSocket { path: "/tmp/d.sock".into(), read_only };
            assert_eq!((&service.attachments.docker_sockets, service.folders.len()), (&vec![socket], 0));
        }
    }

    #[test]
    fn variables_and_files_beside_the_file_are_found() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
        write(".env", "TAG='1.2'\n");
        write("app.env", "A=\"from file\"\nB=from file\n");
        write("site.conf", "one");
        write(
            "compose.yaml",
            "services:\n  a:\n    image: shop:$TAG\n    env_file: [app.env, {path: no.env, required: false}]\n    \
             environment: {B: own}\n    volumes: ['./site.conf:/etc/site.conf:ro']",
        );
        let read =
            || load(&[folder.path().join("compose.yaml")], &Choice::default()).unwrap().complete().unwrap();
        let first = read();
        let spec = &first.services[0].spec;
        assert_eq!(spec.image, "shop:1.2");
        assert_eq!((spec.env["A"].as_str(), spec.env["B"].as_str()), ("from file", "own"));
        assert_eq!(first.services[0].folders.len(), 1);
        assert_eq!(read(), first);
        let text = std::fs::read_to_string(folder.path().join("compose.yaml")).unwrap();
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(folder.path().join("compose.yaml"), utf16).unwrap();
        assert_eq!(read(), first);
        assert_eq!(first.warnings, [""; 0]);
        let with_data = text.replace("volumes: [", "volumes: ['./data:/data', ");
        write("compose.yaml", &with_data);
        assert!(read().services[0].folders[0].is_missing());
    }
}
