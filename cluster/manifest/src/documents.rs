//! Reads the documents of a file.

use std::path::Path;

use blixard_text::Text;

use super::tree::{self, Node, Problem, Tag, Value, problem};
use crate::error::ManifestError;

/// Largest file in MiB.
const FILE_MIB_MAX: u64 = 4;

/// The documents of a file in YAML, JSON or TOML. `-` is standard input.
///
/// # Errors
/// It cannot be read, or is not valid.
pub fn read(path: &Path) -> Result<Vec<Node>, ManifestError> {
    if path.is_dir() {
        return Err(ManifestError::Usage {
            message: format!("{} is a folder", path.display()),
            suggestion: "name one of its files: -f FILE".into(),
        });
    }
    let text = blixard_text::read_argument(path, FILE_MIB_MAX).and_then(Text::intact);
    let text =
        text.map_err(|error| ManifestError::local(format!("cannot read {}", path.display()), error))?;
    let is_toml = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"));
    let documents = if is_toml { tree::toml(&text).map(|one| vec![one]) } else { tree::yaml(&text) };
    let documents = documents.map_err(|error| wrong(path, &error));
    match (documents, no_break_space(&text)) {
        (Ok(documents), Some(cause)) if documents.iter().any(has_no_break_space) => Err(wrong(path, &cause)),
        (Err(_), Some(cause)) => Err(wrong(path, &cause)),
        (documents, _) => documents,
    }
}

/// Whether the documents of a file have no value, as after a generator has failed.
pub fn are_empty(documents: &[Node]) -> bool {
    let is_empty = |node: &Node| match &node.value {
        _ if matches!(node.tag, Tag::Reset | Tag::Override) => false,
        Value::Null => true,
        Value::Text(_) => false,
        Value::List(items) => items.is_empty(),
        Value::Map(entries) => entries.is_empty(),
    };
    documents.iter().all(|document| match &document.value {
        Value::Map(entries) => entries.iter().all(|entry| is_empty(&entry.node)),
        _ => is_empty(document),
    })
}

/// Finds a no-break space in place of a space of the syntax. Text from a web page often has them.
fn no_break_space(text: &str) -> Option<Problem> {
    let has_one = |line: &str| {
        let line = line.trim_start_matches([' ', '-']);
        line.starts_with('\u{a0}') || (!line.starts_with('#') && line.contains(":\u{a0}"))
    };
    let at = text.lines().position(has_one)?;
    Some(problem(at + 1, "the line has a no-break space (U+00A0); use ordinary spaces"))
}

/// YAML reads indentation with them as the beginning of a name.
fn has_no_break_space(node: &Node) -> bool {
    node.entries().iter().any(|entry| entry.key.starts_with('\u{a0}') || has_no_break_space(&entry.node))
}

/// The error for a problem in a file.
pub fn wrong(path: &Path, error: &Problem) -> ManifestError {
    all_wrong(std::iter::once(error).chain(&error.more).map(|error| (path, error.clone())))
}

/// The error for problems in files, with a line for each.
pub fn all_wrong<'a>(problems: impl Iterator<Item = (&'a Path, Problem)>) -> ManifestError {
    let lines = Vec::from_iter(problems.map(|(path, error)| format!("{}, {error}", path.display())));
    ManifestError::Usage {
        message: match lines.as_slice() {
            [line] => line.clone(),
            _ => format!("{} problems:\n  {}", lines.len(), lines.join("\n  ")),
        },
        suggestion: "/usr/share/doc/blixard/reference/compose-fields.md lists the fields, and \
                     application-file.md beside it those of files with `vms`"
            .into(),
    }
}
