//! Errors as the node gets them.

use blixard_backup::Error;
use blixard_backup_api::ErrorKind;

/// Longest message, in characters. The node stores it in a record.
const MESSAGE_MAX: usize = 1000;

pub struct Failure(pub blixard_backup_api::Error);

impl Failure {
    pub fn new(kind: ErrorKind, message: String) -> Self {
        let line = message.split_whitespace().collect::<Vec<_>>().join(" ");
        Self(blixard_backup_api::Error::new(kind, line.chars().take(MESSAGE_MAX).collect::<String>()))
    }

    pub fn program(message: String) -> Self {
        Self::new(ErrorKind::Program, message)
    }

    pub fn other_version() -> Self {
        Self::program("blixard-backup is of another version than the node; restart the node".into())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let kind = match error {
            Error::Target { .. } => ErrorKind::Target,
            Error::Unwritable(_) => ErrorKind::Unwritable,
            Error::NotPrepared { .. } => ErrorKind::NotPrepared,
            Error::NoRepository(_) => ErrorKind::NoRepository,
            Error::WrongKey(_) => ErrorKind::WrongKey,
            Error::Locked(_) | Error::LockLost => ErrorKind::Locked,
            Error::NoBackup(_) => ErrorKind::NoSnapshot,
            Error::NoBase => ErrorKind::NoBase,
            Error::Damaged(_) => ErrorKind::Damaged,
            Error::Disk { .. } => ErrorKind::Disk,
            Error::Modified(_) => ErrorKind::Modified,
            Error::NoDisk(_) | Error::Invalid(_) => ErrorKind::Invalid,
            Error::Thread(_) => ErrorKind::Program,
        };
        Self::new(kind, error.to_string())
    }
}
