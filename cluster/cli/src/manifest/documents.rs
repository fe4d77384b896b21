//! Reads the documents of a file, and the compose files that belong to it.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::fields::{items, text, texts};
use super::merge::merge_files;
use super::tree::{self, Node, Problem, Value, problem};
use crate::error::CliError;

/// Largest file in bytes.
const FILE_MAX: u64 = 4 << 20;
/// Most files that one compose file includes.
const INCLUDED_MAX: usize = 32;

/// The documents of a file in YAML, JSON or TOML. `-` is standard input.
///
/// # Errors
/// It cannot be read, or is not valid.
pub fn read(path: &Path) -> Result<Vec<Node>, CliError> {
    let is_stdin = path == Path::new("-");
    if path.is_dir() {
        return Err(CliError::Usage {
            message: format!("{} is a folder", path.display()),
            suggestion: "name one of its files: -f FILE".into(),
        });
    }
    let text = if is_stdin { read_text(io::stdin().lock()) } else { File::open(path).and_then(read_text) };
    let text = text.map_err(|error| CliError::local(format!("cannot read {}", path.display()), error))?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    let is_toml = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"));
    let documents = if is_toml { tree::toml(text).map(|one| vec![one]) } else { tree::yaml(text) };
    let documents = documents.map_err(|error| wrong(path, &error))?;
    if documents.is_empty() {
        return Err(wrong(path, &problem(1, "the file is empty")));
    }
    Ok(documents)
}

/// The error for a problem in a file.
pub fn wrong(path: &Path, error: &Problem) -> CliError {
    CliError::Usage {
        message: format!("{}, {error}", path.display()),
        suggestion: "docs/reference/application-file.md describes the format".into(),
    }
}

/// A compose file with those that it includes, and with later files over it.
///
/// # Errors
/// A file cannot be read, or is in another folder: its paths would begin there.
pub fn joined(first: Node, path: &Path, more: &[PathBuf]) -> Result<Node, CliError> {
    let mut count = 0;
    let mut all = with_included(first, path, &mut count)?;
    for later in more {
        let document = read(later)?.remove(0);
        all = merge_files(all, with_included(document, later, &mut count)?);
    }
    Ok(all)
}

fn with_included(mut document: Node, path: &Path, count: &mut usize) -> Result<Node, CliError> {
    let Value::Map(entries) = &mut document.value else { return Ok(document) };
    let Some(at) = entries.iter().position(|entry| entry.key == "include") else { return Ok(document) };
    let include = entries.remove(at).node;
    let mut paths = vec![];
    for item in items(&include) {
        let names = match item.get("path") {
            Some(paths) => texts(paths, "include"),
            None => text(item, "include").map(|name| vec![name.to_owned()]),
        };
        for name in names.map_err(|error| wrong(path, &error))? {
            let name = name.trim_start_matches("./").to_owned();
            *count += 1;
            if name.contains('/') || *count > INCLUDED_MAX {
                let text = "include: only files of the same folder are allowed, and at most 32";
                return Err(wrong(path, &problem(item.line, text)));
            }
            paths.push(path.with_file_name(name));
        }
    }
    let mut all: Option<Node> = None;
    for included in paths {
        let node = with_included(read(&included)?.remove(0), &included, count)?;
        all = Some(match all {
            Some(before) => merge_files(before, node),
            None => node,
        });
    }
    Ok(match all {
        Some(included) => merge_files(included, document),
        None => document,
    })
}

fn read_text(file: impl Read) -> io::Result<String> {
    let mut bytes = vec![];
    file.take(FILE_MAX + 1).read_to_end(&mut bytes)?;
    if u64::try_from(bytes.len()).unwrap_or(u64::MAX) > FILE_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "it is larger than 4 MiB"));
    }
    // PowerShell writes UTF-16 with a mark at the beginning.
    let decode = match bytes.as_slice() {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8(bytes).map_err(|_| not_text("it is not UTF-8 text")),
    };
    let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().map(|unit| decode(*unit)).collect();
    String::from_utf16(&units).map_err(|_| not_text("it is not valid UTF-16 text"))
}

fn not_text(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
