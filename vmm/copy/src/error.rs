//! What can go wrong with a copy.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A copy that failed.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct CopyError {
    /// The operation, as in "cannot read FILE".
    pub what: String,
    /// Why.
    #[source]
    pub source: io::Error,
}

impl CopyError {
    /// The failure of an operation on a path.
    pub(crate) fn on(operation: &str, path: &[u8], source: impl Into<io::Error>) -> Self {
        Self { what: format!("cannot {operation} {}", shown(path)), source: source.into() }
    }

    /// The same, for `map_err`.
    pub(crate) fn at(operation: &str, path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::on(operation, path.as_os_str().as_bytes(), source)
    }

    /// A request that is not possible.
    pub(crate) fn refused(operation: &str, path: &[u8], why: &str) -> Self {
        Self::on(operation, path, io::Error::new(io::ErrorKind::InvalidInput, why))
    }

    /// The exit code of the program in the guest, which is also that of the command line.
    pub fn code(&self) -> u8 {
        match self.source.kind() {
            io::ErrorKind::NotFound => 3,
            io::ErrorKind::PermissionDenied => 7,
            _ => 1,
        }
    }
}

/// A path as text for a terminal. It may come from an untrusted guest, so control characters are replaced.
fn shown(path: &[u8]) -> String {
    let text = String::from_utf8_lossy(path);
    text.chars()
        .map(|letter| if letter.is_control() { char::REPLACEMENT_CHARACTER } else { letter })
        .collect()
}
