//! Finds the files, the folder and the variables of a compose project.

use std::path::{Path, PathBuf};

use super::dotenv;
use super::reading::Reading;
use super::variables::Variables;
use crate::error::ManifestError;
use crate::local::paths::clean;

/// The names of compose files, in the order in which Docker tries them.
const NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// What the user says about a compose file.
#[derive(Debug, Clone, Default)]
pub struct Choice {
    /// Name of the application.
    pub name: Option<String>,
    /// Profiles that take part.
    pub profiles: Vec<String>,
    /// Files with variables, instead of `.env`.
    pub env_files: Vec<PathBuf>,
    /// The folder that paths start from, instead of that of the first file.
    pub project_directory: Option<PathBuf>,
    /// Services that the command names. Their profiles take part.
    pub services: Vec<String>,
    /// A document that is merged after all files.
    pub extra: Option<String>,
}

/// What a project is read from.
#[derive(Debug, Clone)]
pub struct Inputs {
    /// What the user says, with options or with variables.
    pub choice: Choice,
    /// The compose files, in the order in which they are merged.
    pub files: Vec<PathBuf>,
    /// The absolute folder that paths start from.
    pub folder: PathBuf,
    /// The variables of this process and of `.env`.
    pub variables: Variables,
    pub(crate) reading: Reading,
}

impl Inputs {
    /// Completes what the user has said. Without `files`, it looks for them.
    ///
    /// # Errors
    /// There is no compose file, or a file with variables is not valid.
    pub fn find(files: &[PathBuf], choice: &Choice) -> Result<Self, ManifestError> {
        let of_process = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let mut inputs = Self {
            choice: choice.clone(),
            files: files.to_vec(),
            folder: folder_of(files, choice)?,
            variables: of_process.collect(),
            reading: Reading::default(),
        };
        if let Ok(here) = std::env::current_dir() {
            inputs.variables.entry("PWD".into()).or_insert_with(|| here.display().to_string());
        }
        if choice.env_files.is_empty() {
            inputs.choice.env_files = inputs.list("COMPOSE_ENV_FILES", ",");
        }
        inputs.read_variables()?;
        if files.is_empty() {
            // The `.env` of this folder may name files in another one, whose `.env` counts too.
            inputs.files = inputs.search()?;
            let first = std::mem::replace(&mut inputs.folder, folder_of(&inputs.files, choice)?);
            if first != inputs.folder && inputs.choice.env_files.is_empty() {
                inputs.read_variables()?;
            }
        }
        if choice.profiles.is_empty() {
            inputs.choice.profiles = inputs.list("COMPOSE_PROFILES", ",");
        }
        let name = choice.name.as_deref().filter(|name| !name.is_empty());
        inputs.choice.name = name.or(inputs.variable("COMPOSE_PROJECT_NAME")).map(str::to_owned);
        inputs.reading.notes.first_file = inputs.files.first().cloned().unwrap_or_default();
        Ok(inputs)
    }

    fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn list<T: for<'a> From<&'a str>>(&self, name: &str, separator: &str) -> Vec<T> {
        let parts = self.variable(name).unwrap_or_default().split(separator);
        parts.map(str::trim).filter(|part| !part.is_empty()).map(T::from).collect()
    }

    fn read_variables(&mut self) -> Result<(), ManifestError> {
        let disabled = self.variable("COMPOSE_DISABLE_ENV_FILE").unwrap_or_default().to_lowercase();
        if self.choice.env_files.is_empty() && ["1", "t", "true"].contains(&disabled.as_str()) {
            return Ok(());
        }
        add_variables(&mut self.variables, &self.choice.env_files, &self.folder, &mut self.reading)
    }

    /// The files of `COMPOSE_FILE`, or those of the nearest folder that has a compose file.
    fn search(&self) -> Result<Vec<PathBuf>, ManifestError> {
        let named = self.list("COMPOSE_FILE", self.variable("COMPOSE_PATH_SEPARATOR").unwrap_or(":"));
        if !named.is_empty() {
            return Ok(named);
        }
        let mut all = self.folder.ancestors().flat_map(|folder| NAMES.map(|name| folder.join(name)));
        let file = all.find(|path| path.is_file()).ok_or_else(|| ManifestError::Usage {
            message: format!("neither {} nor a folder above it has a compose file", self.folder.display()),
            suggestion: "blixard compose -f FILE up".into(),
        })?;
        let changes = OVERRIDES.iter().map(|name| file.with_file_name(name)).find(|path| path.is_file());
        Ok(std::iter::once(file).chain(changes).collect())
    }
}

/// Adds the variables of these files, or else of the folder's `.env`. Those that are set keep their values.
///
/// # Errors
/// A file cannot be read, or is not valid.
pub fn add_variables(
    variables: &mut Variables,
    files: &[PathBuf],
    folder: &Path,
    reading: &mut Reading,
) -> Result<(), ManifestError> {
    // Password managers offer `.env` as a named pipe.
    let usual = Some(folder.join(".env")).filter(|path| files.is_empty() && path.exists() && !path.is_dir());
    let mut found = Variables::new();
    for path in files.iter().chain(&usual) {
        dotenv::read(path, &[variables], &mut found, reading)?;
    }
    for (name, value) in found {
        variables.entry(name).or_insert(value);
    }
    Ok(())
}

/// The absolute folder that the paths in these files start from.
///
/// # Errors
/// The current folder does not exist.
pub fn folder_of(files: &[PathBuf], choice: &Choice) -> Result<PathBuf, ManifestError> {
    let of_file = files.iter().find(|path| *path != Path::new("-")).and_then(|path| path.parent());
    let folder = choice.project_directory.as_deref().or(of_file).unwrap_or(Path::new(""));
    let folder = std::path::absolute(Path::new(".").join(folder)).map(|folder| clean(&folder));
    folder.map_err(|error| ManifestError::local("cannot find the current folder", error))
}
