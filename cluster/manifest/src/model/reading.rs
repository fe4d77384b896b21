//! What all steps of reading a project share: its notes, and the limit of its size.

use crate::error::ManifestError;
use crate::notes::Notes;
use crate::tree::{Problem, problem};

/// Most memory for a project. Variables, `extends` and `include` can multiply the size of small files.
const MIB_MAX: usize = 128;

/// The state of reading one project.
#[derive(Debug, Clone, Default)]
pub struct Reading {
    pub notes: Notes,
    bytes: usize,
}

impl Reading {
    /// Counts memory that a line causes.
    ///
    /// # Errors
    /// The project has become too large.
    pub fn count(&mut self, line: usize, bytes: usize) -> Result<(), ManifestError> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > MIB_MAX << 20 {
            let why = format!("the project takes more than {MIB_MAX} MiB with all that it repeats");
            return Err(self.wrong(line, format!("{why}; move long values into files")));
        }
        Ok(())
    }

    /// The error for a line.
    pub fn wrong(&self, line: usize, message: impl Into<String>) -> ManifestError {
        self.notes.error(&problem(line, message))
    }

    /// Gives the problem of a result its file.
    ///
    /// # Errors
    /// The result is a problem.
    pub fn located<T>(&self, result: Result<T, Problem>) -> Result<T, ManifestError> {
        result.map_err(|error| self.notes.error(&error))
    }
}
