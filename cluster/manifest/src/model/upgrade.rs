//! Finds the name that version 0.1.0 gave a compose project. It read fewer files and documents.

use std::env;
use std::path::{Path, PathBuf};

use super::assemble::File;
use super::inputs::{Choice, add_variables, folder_of};
use super::reading::Reading;
use super::variables::{Variables, expand};
use crate::documents;

/// The names of compose files, in the order in which that version tried them.
const NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

/// `paths` are those of the command line, and `read` the files that this version has read. Returns `None` if
/// the command line has the name, or if that version would have refused it.
pub fn name(paths: &[PathBuf], choice: &Choice, read: &[File]) -> Option<String> {
    if choice.name.is_some() || choice.project_directory.is_some() || choice.env_files.len() > 1 {
        return None;
    }
    let paths = if paths.is_empty() { search()? } else { paths.to_vec() };
    let folder = folder_of(&paths, choice).ok()?;
    let mut variables: Variables = env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect();
    // A pipe cannot be read twice.
    if choice.env_files.first().unwrap_or(&folder.join(".env")).is_file() {
        add_variables(&mut variables, &choice.env_files, &folder, &mut Reading::default()).ok()?;
    } else if !choice.env_files.is_empty() {
        return None;
    }
    if let Some(name) = variables.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty()) {
        return Some(name.clone());
    }
    match paths.iter().rev().find_map(|path| name_in(path, read)) {
        Some(name) => expand(&name, &|name| variables.get(name).map(String::as_str), &mut vec![]).ok(),
        None => Some(folder.file_name()?.to_string_lossy().into_owned()),
    }
}

fn name_in(path: &Path, read: &[File]) -> Option<String> {
    match read.iter().find(|(known, _)| known == path) {
        Some((_, documents)) => documents.first()?.text_of("name").map(str::to_owned),
        None => documents::read(path).ok()?.first()?.text_of("name").map(str::to_owned),
    }
}

fn search() -> Option<Vec<PathBuf>> {
    if let Some(files) = env::var_os("COMPOSE_FILE").filter(|files| !files.is_empty()) {
        return Some(env::split_paths(&files).collect());
    }
    let here = env::current_dir().ok()?;
    let file = here.ancestors().flat_map(|it| NAMES.map(|name| it.join(name))).find(|path| path.is_file())?;
    let changes = NAMES.map(|name| file.with_file_name(name.replace(".y", ".override.y")));
    Some(std::iter::once(file).chain(changes.into_iter().find(|path| path.is_file())).collect())
}
