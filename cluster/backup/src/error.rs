//! Why an operation on a repository has failed.

use crate::BackupId;

/// Why an operation on a repository has failed. Causes are text, because several threads report one failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The folder or the bucket has refused a request, or cannot be reached.
    #[error("cannot {operation} {place}: {cause}")]
    Target {
        /// What was tried.
        operation: &'static str,
        /// The file or the folder.
        place: String,
        /// The reason, and what the operator can do.
        cause: String,
    },
    /// The target has backups that can be read, but it takes no file.
    #[error("{0}")]
    Unwritable(String),
    /// The target has no marker.
    #[error("{place} has no file blixard-target; {advice}")]
    NotPrepared {
        /// The folder or the bucket.
        place: String,
        /// What the operator can check.
        advice: &'static str,
    },
    /// The place has no file `config`.
    #[error("{0} has no repository; check the address, and whether the folder is mounted")]
    NoRepository(String),
    /// The key is not a password of the repository.
    #[error("the key does not open the backups in {0}; use the key with which they were made")]
    WrongKey(String),
    /// Another program has a lock that excludes this operation.
    #[error("the repository is locked by {0}; try again later, or run `restic unlock` if that has ended")]
    Locked(String),
    /// Another program may have pruned the repository meanwhile.
    #[error("the lock of the repository was removed, or could not be renewed in time; try again")]
    LockLost,
    /// The repository has no such backup.
    #[error("the repository has no backup {0}")]
    NoBackup(BackupId),
    /// The backup has no such disk.
    #[error("the backup has no disk {0:?}")]
    NoDisk(String),
    /// The caller must repeat the backup with whole disks.
    #[error("the earlier backup is missing or damaged, so the whole disk must be read")]
    NoBase,
    /// Something in the repository is missing or has changed.
    #[error("the repository is damaged: {0}")]
    Damaged(String),
    /// A disk cannot be read or written.
    #[error("cannot {operation} the disk {name:?}: {cause}")]
    Disk {
        /// What was tried.
        operation: &'static str,
        /// Its name in the backup.
        name: String,
        /// The system's error.
        cause: String,
    },
    /// A disk no longer has [`Disk::modified`](crate::Disk::modified).
    #[error("the disk {0:?} was changed while it was read")]
    Modified(String),
    /// The caller has passed something that cannot be stored.
    #[error("{0}")]
    Invalid(String),
    /// The host has no room for another thread.
    #[error("cannot start a thread: {0}")]
    Thread(String),
}

impl Error {
    pub(crate) fn disk(operation: &'static str, name: &str, cause: &std::io::Error) -> Self {
        Self::Disk { operation, name: name.to_owned(), cause: cause.to_string() }
    }

    pub(crate) fn thread(cause: impl ToString) -> Self {
        Self::Thread(cause.to_string())
    }
}

/// Turns damage into `None`. An unreachable target must never count as damage.
pub(crate) fn unless_damaged<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Damaged(_)) => Ok(None),
        other => other.map(Some),
    }
}
