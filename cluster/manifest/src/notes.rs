//! What files ask for that is left out or done in another way. Each kind is reported once.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::documents;
use super::tree::{Problem, problem};
use crate::error::ManifestError;

/// Distance between the line numbers of two files. No file is large enough to have as many lines.
const LINES_PER_FILE: usize = 1 << 24;
/// Most further lines that a note names.
const NAMED_MAX: usize = 3;

/// The notes about the files of an application. One number stands for a file and a line in it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notes {
    /// The file whose lines have no offset.
    pub first_file: PathBuf,
    /// A file that describes nothing.
    pub(crate) empty_file: Option<PathBuf>,
    further_files: Vec<PathBuf>,
    /// The lines and subjects for each field and text.
    kinds: BTreeMap<(String, String), BTreeSet<(usize, String)>>,
}

impl Notes {
    /// Returns the offset for the line numbers of a file.
    pub fn add_file(&mut self, path: &Path) -> usize {
        if path == self.first_file {
            return 0;
        }
        let at = self.further_files.iter().position(|known| known.as_os_str() == path.as_os_str());
        let at = at.unwrap_or_else(|| {
            self.further_files.push(path.to_owned());
            self.further_files.len() - 1
        });
        (at + 1) * LINES_PER_FILE
    }

    /// Notes what happens with `subject`, such as `services.web.build`.
    pub fn add(&mut self, line: usize, subject: &str, what: &str) {
        let field = subject.rsplit('.').next().filter(|_| !subject.contains([' ', '/'])).unwrap_or(subject);
        self.kinds.entry((field.to_owned(), what.to_owned())).or_default().insert((line, subject.to_owned()));
    }

    /// Notes a name that the compose specification does not have, or that is not known yet.
    pub fn unknown(&mut self, line: usize, place: &str, name: &str) {
        let subject = if place.is_empty() { name.to_owned() } else { format!("{place}.{name}") };
        self.add(line, &subject, "is not known and left out");
    }

    /// Notes variables that have no value.
    pub fn unset(&mut self, line: usize, names: &[String]) {
        for name in names {
            self.add(line, &format!("the variable {name}"), "is not set and counts as empty");
        }
    }

    /// Checks that the files can tell what is no longer wanted. `option` is the one that removes it.
    ///
    /// # Errors
    /// A file describes nothing. Its generator may have failed.
    pub fn check_removal(&self, option: &str) -> Result<(), ManifestError> {
        let Some(file) = &self.empty_file else { return Ok(()) };
        Err(ManifestError::Usage {
            message: format!("{} is empty: it describes nothing, so {option} is refused", file.display()),
            suggestion:
                "complete the file or leave it out; `delete` and `compose down` remove an application".into(),
        })
    }

    /// The error for a problem and those that follow it, each with its file and line.
    pub fn error(&self, error: &Problem) -> ManifestError {
        documents::all_wrong(std::iter::once(error).chain(&error.more).map(|error| {
            let file = self.further_file(error.line).unwrap_or(&self.first_file);
            (file.as_path(), problem(error.line % LINES_PER_FILE, &error.message))
        }))
    }

    /// One line for each kind, in the order of the files.
    pub fn lines(&self) -> Vec<String> {
        let mut all = vec![];
        for ((_, what), places) in &self.kinds {
            let Some((first, subject)) = places.first() else { continue };
            let others: BTreeSet<usize> =
                places.iter().map(|(line, _)| *line).filter(|line| line != first).collect();
            all.push((*first, format!("{}: {subject} {what}{}", self.place(*first), self.also(&others))));
        }
        all.sort();
        all.into_iter().map(|(_, text)| text).collect()
    }

    fn also(&self, lines: &BTreeSet<usize>) -> String {
        let named: Vec<String> = lines.iter().take(NAMED_MAX).map(|line| self.place(*line)).collect();
        match lines.len() {
            0 => String::new(),
            1..=NAMED_MAX => format!(" (also in {})", named.join(", ")),
            count => format!(" (also in {count} other lines)"),
        }
    }

    fn place(&self, line: usize) -> String {
        let Some(file) = self.further_file(line) else { return format!("line {line}") };
        let short = self.first_file.parent().and_then(|folder| file.strip_prefix(folder).ok());
        format!("line {} of {}", line % LINES_PER_FILE, short.unwrap_or(file).display())
    }

    fn further_file(&self, line: usize) -> Option<&PathBuf> {
        self.further_files.get((line / LINES_PER_FILE).checked_sub(1)?)
    }
}
