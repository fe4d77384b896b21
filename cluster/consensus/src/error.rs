//! Why a member cannot start, and which of these reasons mean that its files are damaged.

use crate::log_store::LogError;
use crate::state_store::StateError;
use crate::vault::VaultError;

/// Why consensus cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ConsensusError {
    /// The folder cannot be created.
    #[error("cannot create the folder {path}")]
    Folder {
        /// The folder.
        path: std::path::PathBuf,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
    /// The files of an older release cannot be copied.
    #[error("cannot copy the state of the older version to {path}, so it is left unchanged")]
    Copy {
        /// The copy.
        path: std::path::PathBuf,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
    /// See [`VaultError`].
    #[error(transparent)]
    Keys(#[from] VaultError),
    /// See [`LogError`].
    #[error("cannot open the Raft log")]
    Log(#[from] LogError),
    /// See `StateError`.
    #[error("cannot open the replicated state")]
    State(#[from] StateError),
    /// The log is empty, although this node has been a member.
    #[error("the Raft log is empty, although this node has been a member of its cluster")]
    Empty,
    /// The other members belong to a later incarnation of the cluster.
    #[error("it is older than the new cluster that was created from the data of one member")]
    Outdated {
        /// The incarnation of the other members.
        incarnation: u64,
    },
    /// The stored data is from before other members voted.
    #[error(
        "the other nodes have agreed on a newer membership, so it may be from a backup (to keep the state of the \
         backup, stop the node and run it once with --force-new-cluster)"
    )]
    Backup,
    /// The log ends in a time when this member was the only voter, and a leader has had later entries.
    #[error(
        "it was stopped before it had received the newer entries of the other nodes (start those nodes; if \
         they are lost for good, stop this node and run it once with --force-new-cluster)"
    )]
    Behind,
    /// An entry is missing that later ones follow.
    #[error("entry {0} is missing in the Raft log, but later ones are there")]
    Hole(u64),
    /// Entries are missing between state and log.
    #[error(
        "the replicated state has only the first {applied} entries, and the Raft log lacks the first {purged}"
    )]
    Gap {
        /// Number of entries that the state has.
        applied: u64,
        /// Number of entries that the log no longer has.
        purged: u64,
    },
    /// An operation of openraft or of its stores failed.
    #[error("Raft cannot {what}: {reason}")]
    Raft {
        /// The operation.
        what: &'static str,
        /// The reason.
        reason: String,
    },
}

impl ConsensusError {
    /// The names of the keys of which the files need one, if that is the reason.
    pub fn missing_keys(&self) -> Option<&[String]> {
        if let Self::Keys(VaultError::Locked(names)) = self { Some(names) } else { None }
    }

    /// Whether the files do not hold what was written to them. This member may then have forgotten votes and
    /// entries that it confirmed to others. A disk that fails or is full is no damage, nor are files of a
    /// newer version.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Keys(error) => matches!(error, VaultError::Damaged),
            Self::Log(error) => error.is_damage(),
            Self::State(error) => error.is_damage(),
            Self::Empty
            | Self::Outdated { .. }
            | Self::Backup
            | Self::Behind
            | Self::Hole(_)
            | Self::Gap { .. } => true,
            Self::Folder { .. } | Self::Copy { .. } | Self::Raft { .. } => false,
        }
    }
}
