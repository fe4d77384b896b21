//! Why a file cannot be used.

use std::io;

/// A file, or a path that it names, is wrong or cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// It asks for something that is not possible.
    #[error("{message}")]
    Usage {
        /// What is wrong.
        message: String,
        /// What to try.
        suggestion: String,
    },
    /// An operation on this computer failed.
    #[error("{what}")]
    Local {
        /// The operation, as in "cannot read FILE".
        what: String,
        /// The system's error.
        source: io::Error,
        /// What to try.
        suggestion: Option<String>,
    },
}

impl ManifestError {
    pub(crate) fn local(what: impl Into<String>, source: io::Error) -> Self {
        Self::Local { what: what.into(), source, suggestion: None }
    }
}
