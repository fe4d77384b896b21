//! Writes the files of a report. It never replaces a file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::results::Report;
use super::{html, plot};
use crate::error::CliError;

const JSON: &str = "density.json";
/// The page with everything.
pub const HTML: &str = "density.html";
const SVG: &str = "density.svg";

fn failure(path: &Path, source: io::Error) -> CliError {
    let suggestion = Some("name another folder with --dir".into());
    CliError::Local { what: format!("cannot write {}", path.display()), source, suggestion }
}

/// The folder for a run that begins now.
pub fn default_folder() -> PathBuf {
    jiff::ZonedDateTime::now().strftime("blixard-density-%Y%m%d-%H%M%S").to_string().into()
}

/// Checks that the files can be written, so that a long run does not fail at its end. Creates nothing.
pub fn check(folder: &Path) -> Result<(), CliError> {
    for path in [JSON, HTML, SVG].map(|name| folder.join(name)) {
        match path.symlink_metadata() {
            Ok(_) => return Err(failure(&path, io::Error::new(io::ErrorKind::AlreadyExists, "it exists"))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failure(&path, error)),
        }
    }
    let existing = folder.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    access(existing, Access::WRITE_OK | Access::EXEC_OK).map_err(|error| failure(folder, error.into()))
}

/// Writes all files.
pub fn write(folder: &Path, report: &Report) -> Result<(), CliError> {
    let write = |name: &str, text: &str| {
        let path = folder.join(name);
        let written = File::create_new(&path).and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(|error| failure(&path, error))
    };
    fs::create_dir_all(folder).map_err(|error| failure(folder, error))?;
    let json = serde_json::to_string_pretty(report).map_err(|error| failure(folder, error.into()))?;
    write(JSON, &(json + "\n"))?;
    let main = plot::main(report)?;
    write(SVG, &main)?;
    write(HTML, &html::page(report, &main, &plot::others(report)?))
}
