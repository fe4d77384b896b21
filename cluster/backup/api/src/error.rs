//! Why a call has failed.

use serde::{Deserialize, Serialize};

/// Why a call has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// What callers tell apart.
    pub kind: ErrorKind,
    /// The cause and the next step, in one line. It contains no secret.
    pub message: String,
}

/// The kinds of [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The folder or the bucket has refused a request, or cannot be reached.
    Target,
    /// Only from `prepare`: the target has backups that can be read, but it takes no file.
    Unwritable,
    /// The target has no marker. A folder is probably not mounted.
    NotPrepared,
    /// The target has no such repository.
    NoRepository,
    /// The target or the repository was made with another key.
    WrongKey,
    /// Another program has locked the repository, or has removed this call's lock. The call can be repeated.
    Locked,
    /// The repository has no such snapshot.
    NoSnapshot,
    /// The base is missing or damaged. The caller must repeat the backup with whole disks.
    NoBase,
    /// Something in the repository is missing or has changed.
    Damaged,
    /// A disk cannot be read or written.
    Disk,
    /// A disk has another modification time than the caller has given. Nothing was saved.
    Modified,
    /// An argument is not valid.
    Invalid,
    /// The program is missing, has crashed or is silent. A kind that this version lacks also becomes this.
    #[serde(other)]
    Program,
}

impl Error {
    /// Returns an error of this kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}
