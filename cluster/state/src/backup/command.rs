//! The commands that change backups and targets, and why they are refused.

use blixard_api::backup::{BackupSubject, BytesDone, TargetPlace};
use blixard_api::{BackupId, ProjectName};
use serde::{Deserialize, Serialize};

use super::{BackupRecord, OfSchedule, SavedPart};
use crate::secret::Sealed;
use crate::{Refusal, Resource};

/// A backup to begin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewBackup {
    /// Identity.
    pub id: BackupId,
    /// Project.
    pub project: ProjectName,
    /// What to back up.
    pub subject: BackupSubject,
    /// Name of the target. Absent: the default target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The schedule that creates it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<OfSchedule>,
}

/// A change of backups or targets. Each can be repeated without a further effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupCommand {
    /// Names the recovery key. Has no effect if the cluster has another one than `lost`, or has targets.
    NameKey {
        /// Name of its file among the keys of secrets.
        name: String,
        /// The name of a key that no node has any more.
        lost: Option<String>,
    },
    /// Records that an operator has the recovery key, if it has this name.
    KeyFetched {
        /// Name of its file.
        name: String,
    },
    /// Adds a target, or changes one that has the same place.
    PutTarget {
        /// Name.
        name: String,
        /// Where it stores backups, checked by the proposer.
        place: TargetPlace,
        /// Its secrets.
        sealed: Sealed,
        /// It becomes the default target.
        default: bool,
        /// Nothing is written to it. Legal if no schedule and no running backup needs it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        read_only: bool,
    },
    /// Forgets a target and its backups. Legal if nothing uses it.
    DeleteTarget {
        /// Name.
        name: String,
    },
    /// Asks the leader to check and prune a target now.
    Tend {
        /// Name.
        name: String,
    },
    /// Records that the leader has checked and pruned a target.
    Tended {
        /// Name.
        name: String,
        /// What went wrong.
        problem: Option<String>,
    },
    /// Records what a listing of a repository has shown.
    Listed {
        /// Name of the target.
        target: String,
        /// Backups of one project to add, as their manifests have them. See [`crate::State::is_unlisted`].
        found: Vec<BackupRecord>,
        /// Backups whose manifests are gone.
        gone: Vec<BackupId>,
    },
    /// Begins a backup. Legal if its subject and its target exist.
    Create(NewBackup),
    /// Changes a backup.
    Change {
        /// The backup.
        id: BackupId,
        /// The change.
        change: BackupChange,
    },
}

/// A change of a backup. What a node reports has no effect in another phase than the one that it is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupChange {
    /// Reports about an open part.
    Part {
        /// Its position.
        position: usize,
        /// What has happened.
        outcome: PartOutcome,
    },
    /// Lets its open parts follow their disks to other nodes.
    Gather,
    /// Ends a backup without open parts.
    End {
        /// The id of the snapshot with its manifest, or why there is none.
        manifest: Result<String, String>,
    },
    /// Asks for a check of all data. Legal if it has data.
    Check,
    /// Reports how far the check has come.
    Checking(BytesDone),
    /// Ends the check.
    Checked {
        /// What is lost, if anything, or why the data could not be checked.
        damage: Result<Option<String>, String>,
    },
    /// Asks for its deletion. Legal unless it is being restored. Its room is freed within a day.
    Delete,
    /// Like [`Self::Delete`], but its room is freed at once if the repository is idle.
    Purge,
    /// Reports why it could not be deleted yet.
    NotDeleted(String),
    /// Removes the record, because the target has nothing of it any more.
    Deleted,
    /// Records that another cluster has made it: see [`BackupRecord::cluster`].
    MadeBy(String),
}

/// What has happened to a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PartOutcome {
    /// It has come so far.
    Advanced(BytesDone),
    /// The target has it.
    Saved(SavedPart),
    /// It has failed for this reason.
    Failed(String),
    /// It was removed with all its disks, so there is nothing to save.
    Removed,
}

impl BackupChange {
    /// The command that makes this change.
    pub fn of(self, id: BackupId) -> crate::Command {
        BackupCommand::Change { id, change: self }.into()
    }
}

impl From<BackupCommand> for crate::Command {
    fn from(command: BackupCommand) -> Self {
        Self::Backup(Box::new(command))
    }
}

impl BackupCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::NameKey { .. } => "name_recovery_key",
            Self::KeyFetched { .. } => "fetch_recovery_key",
            Self::PutTarget { .. } => "put_backup_target",
            Self::DeleteTarget { .. } => "delete_backup_target",
            Self::Tend { .. } => "sync_backup_target",
            Self::Tended { .. } | Self::Listed { .. } => "report_backup_target",
            Self::Create(_) => "create_backup",
            Self::Change { change: BackupChange::Check, .. } => "verify_backup",
            Self::Change { change: BackupChange::Delete | BackupChange::Purge, .. } => "delete_backup",
            Self::Change { .. } => "report_backup",
        }
    }

    pub(crate) fn configures(&self) -> Option<Resource> {
        match self {
            Self::PutTarget { name, .. } | Self::DeleteTarget { name } => {
                Some(Resource::BackupTarget(name.clone()))
            }
            _ => None,
        }
    }

    /// See [`Command::may_be_repeated`](crate::Command::may_be_repeated).
    pub fn may_be_repeated(&self) -> bool {
        !matches!(self, Self::PutTarget { .. } | Self::DeleteTarget { .. })
    }
}

/// Why a command about backups was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BackupRefusal {
    /// There is no such backup.
    #[error("there is no backup {0:?}")]
    Unknown(String),
    /// There is no such target.
    #[error("there is no backup target {0:?}")]
    NoTarget(String),
    /// The request names no target, and none is the default.
    #[error("there is no default target for backups")]
    NoDefault,
    /// The VM, volume or application does not exist.
    #[error("there is no {0}")]
    NoSubject(BackupSubject),
    /// It has nothing to back up.
    #[error("{0} has no data yet")]
    Empty(BackupSubject),
    /// It is a snapshot, or the VM of a job.
    #[error("{subject} is {what}, and backups leave those out")]
    LeftOut {
        /// What was asked for.
        subject: BackupSubject,
        /// What it is.
        what: String,
    },
    /// Another backup has the id.
    #[error("the id {0} belongs to another backup")]
    IdTaken(BackupId),
    /// The backup cannot be read.
    #[error("the backup is {0}, so it has no data to read")]
    NoData(String),
    /// A restore reads it.
    #[error("the backup is being restored")]
    Restoring,
    /// A target would get another place.
    #[error("the target {name:?} is {place}, and cannot move")]
    Moved {
        /// Its name.
        name: String,
        /// Its place.
        place: String,
    },
    /// Another target has the place.
    #[error("the target {0:?} has this place already")]
    PlaceTaken(String),
    /// The command would write to a target that is only read.
    #[error("the target {0:?} is read-only")]
    ReadOnly(String),
    /// Something needs the target.
    #[error("the target is in use by {0}")]
    TargetInUse(String),
    /// A limit is reached.
    #[error("the limit of {limit} {what} is reached")]
    TooMany {
        /// The limit.
        limit: usize,
        /// What it counts.
        what: String,
    },
}

impl From<BackupRefusal> for Refusal {
    fn from(refusal: BackupRefusal) -> Self {
        Self::Backup(refusal)
    }
}
