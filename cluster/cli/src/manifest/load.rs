//! Finds and reads the file, and what it refers to on this computer.

use std::path::{Path, PathBuf};

use super::compose::{self, Surroundings};
use super::storage::files;
use super::wanted::{Recipe, Wanted};
use super::{documents, dotenv, names, own};
use crate::error::CliError;
use crate::local::env_file;

/// The names of compose files, as in Docker.
const COMPOSE: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

/// A file that was read.
pub struct Loaded {
    /// What it asks for.
    pub wanted: Wanted,
    /// The folder that its paths start from.
    pub base: PathBuf,
    is_compose: bool,
    /// The variables of `.env`.
    variables: Vec<(String, String)>,
}

/// What the user says about a compose file.
#[derive(Debug, Clone, Default)]
pub struct Choice {
    /// Name of the application.
    pub name: Option<String>,
    /// Profiles that take part.
    pub profiles: Vec<String>,
    /// File with variables, instead of `.env`.
    pub env_file: Option<PathBuf>,
}

/// The compose file of this folder or the next one above that has one, and the file that changes it.
///
/// # Errors
/// There is none.
pub fn find_compose() -> Result<Vec<PathBuf>, CliError> {
    if let Some(files) = std::env::var_os("COMPOSE_FILE").filter(|files| !files.is_empty()) {
        return Ok(std::env::split_paths(&files).collect());
    }
    let here =
        std::env::current_dir().map_err(|error| CliError::local("cannot find the current folder", error))?;
    let mut all = here.ancestors().flat_map(|folder| COMPOSE.map(|name| folder.join(name)));
    let file = all.find(|path| path.is_file()).ok_or_else(|| CliError::Usage {
        message: format!("neither {} nor a folder above it has a compose file", here.display()),
        suggestion: "blixard compose -f FILE up".into(),
    })?;
    let changes = COMPOSE.map(|name| file.with_file_name(name.replace(".y", ".override.y")));
    let changes = changes.into_iter().find(|path| path.is_file());
    Ok(std::iter::once(file).chain(changes).collect())
}

/// Reads a file in our own format or that of compose. `-` is standard input. Later compose files change what
/// the first one says.
///
/// # Errors
/// It cannot be read, or asks for something that is not possible.
pub fn load(paths: &[PathBuf], choice: &Choice) -> Result<Loaded, CliError> {
    let (path, more) = paths.split_first().ok_or_else(|| CliError::Usage {
        message: "there is no file".into(),
        suggestion: "name one: -f FILE".into(),
    })?;
    let is_stdin = path == Path::new("-");
    let mut documents = documents::read(path)?;
    let folder = if is_stdin { Path::new("") } else { path.parent().unwrap_or(Path::new("")) };
    let base = std::path::absolute(if folder.as_os_str().is_empty() { Path::new(".") } else { folder })
        .map_err(|error| CliError::local("cannot find the folder of the file", error))?;
    let is_compose = documents.first().is_some_and(|first| first.get("services").is_some());
    let of_process = |name: &str| std::env::var(name).ok();
    // A path that ends in `..` has no name.
    let real =
        if base.file_name().is_none() { base.canonicalize().unwrap_or_default() } else { base.clone() };
    let folder = real.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut file = vec![];
    let wanted = if is_compose {
        let env_file =
            choice.env_file.clone().or_else(|| Some(base.join(".env")).filter(|path| path.is_file()));
        file = env_file.map(|path| dotenv::read(&path, &of_process)).transpose()?.unwrap_or_default();
        let variable = |name: &str| of_process(name).or_else(|| dotenv::find(&file, name));
        let name =
            choice.name.clone().or_else(|| variable("COMPOSE_PROJECT_NAME")).filter(|name| !name.is_empty());
        let mut profiles = choice.profiles.clone();
        if profiles.is_empty() {
            let names = variable("COMPOSE_PROFILES").unwrap_or_default();
            profiles
                .extend(names.split(',').map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()));
        }
        let surroundings = Surroundings {
            name: name.as_deref(),
            folder: &folder,
            profiles: &profiles,
            variables: &variable,
        };
        let document = documents::joined(documents.remove(0), path, more)?;
        let (files, env_file) = (paths.to_vec(), choice.env_file.clone());
        let recipe = Recipe { files, env_file, profiles: profiles.clone() };
        compose::read(document, &surroundings).map(|wanted| Wanted { recipe, ..wanted })
    } else if let Some(other) = more.first() {
        return Err(CliError::Usage {
            message: format!(
                "{} is not a compose file, so {} cannot override it",
                path.display(),
                other.display()
            ),
            suggestion: "name one file".into(),
        });
    } else {
        let stem = path.file_stem().filter(|_| !is_stdin).map(|stem| stem.to_string_lossy());
        let usual = stem.map(|stem| usual_name(&folder, &stem));
        own::read(&documents, usual.as_deref(), &of_process)
    };
    let wanted = wanted.map_err(|error| documents::wrong(path, &error))?;
    Ok(Loaded { wanted, base, is_compose, variables: file })
}

/// The name of an application whose file does not name it. Files of different people are often called alike,
/// and a folder may have several files.
fn usual_name(folder: &str, stem: &str) -> String {
    let (folder, stem) = (names::plain(folder), names::plain(stem));
    if folder.is_empty() || folder == stem { stem } else { format!("{folder}-{stem}") }
}

impl Loaded {
    /// Reads the files with variables, and finds out which version of its files each VM needs.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn complete(mut self) -> Result<Wanted, CliError> {
        for service in self.wanted.services.iter_mut().chain(&mut self.wanted.jobs) {
            let mut variables = vec![];
            for (path, required) in &service.env_files {
                let path = self.base.join(path);
                if *required || path.exists() {
                    variables.extend(if self.is_compose {
                        let known = |name: &str| {
                            std::env::var(name).ok().or_else(|| dotenv::find(&self.variables, name))
                        };
                        dotenv::read(&path, &known)?
                    } else {
                        env_file::read(&path)?
                    });
                }
            }
            // A later file wins over an earlier one, and the service itself over both.
            for (name, value) in variables.into_iter().rev() {
                service.spec.env.entry(name).or_insert(value);
            }
            blixard_api::compat::upgrade(&mut service.spec);
        }
        files::complete(&mut self.wanted, &self.base, self.is_compose)?;
        Ok(self.wanted)
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::application_spec::FILES;

    use super::*;

    #[test]
    fn files_of_the_same_name_in_different_folders_are_different_applications() {
        let names = [("Alice's shop", "app"), ("bob", "app"), ("bob", "db"), ("shop", "shop"), ("", "app")]
            .map(|(folder, stem)| usual_name(folder, stem));
        assert_eq!(names, ["alices-shop-app", "bob-app", "bob-db", "shop", "app"]);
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
        let without_folder = read();
        assert!(
            without_folder.warnings.iter().any(|line| line.contains("./data does not exist")),
            "{:?}",
            without_folder.warnings
        );
        let mut with_data = first.services[0].clone();
        with_data.data_on_disk = Some(blixard_api::application_spec::DiskData::Folder);
        assert_eq!(without_folder.services, [with_data]);
        write("site.conf", "two");
        assert_ne!(read().services[0].spec.labels[FILES], spec.labels[FILES]);
    }
}
