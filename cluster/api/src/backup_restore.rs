//! The restores of backups.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::backup::{BackupSubject, BytesDone};
use crate::tolerant::{UnknownName, open_enum};
use crate::{BackupId, ProjectName, VmId};

/// Body of a request that begins a restore. Repeating it with the same id returns that restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreBackup {
    /// Id of the restore, chosen by the client.
    pub id: VmId,
    /// The id of a backup, or its end. `vm:NAME`, `volume:NAME`, `app:NAME` and `project` stand for the
    /// newest usable backup of that. A VM or a volume is also found in larger backups, and restored alone.
    pub backup: String,
    /// Limits that search to data that is not newer than this, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// Searches the backups of this other cluster, as the field `cluster` of a backup names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// What happens if a VM or a volume exists. Absent: `refuse`.
    #[serde(default)]
    pub existing: OnExisting,
    /// The VMs, volumes and applications to restore. A VM includes its volumes. Empty: everything.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<BackupSubject>,
    /// Restore one VM or volume as a copy with this name. The volumes of a VM become `NAME-VOLUME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_as: Option<String>,
    /// Leave all VMs stopped, and the schedules of jobs paused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_start: bool,
    /// Restore what can be read of a damaged or incomplete backup. Lost parts of a disk become zeros.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub salvage: bool,
    /// Restore shared volumes as ordinary ones. Without this they are refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unshare: bool,
    /// The storage for all disks, or `local`. Absent: each returns to its storage, or to the default one if
    /// the cluster lacks that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
}

impl RestoreBackup {
    /// The request that restores all of a backup under the old names.
    pub fn new(id: VmId, backup: impl Into<String>) -> Self {
        Self {
            id,
            backup: backup.into(),
            at_ms: None,
            cluster: None,
            existing: OnExisting::Refuse,
            only: Vec::new(),
            copy_as: None,
            no_start: false,
            salvage: false,
            unshare: false,
            storage: None,
        }
    }
}

/// What a restore does with a VM or a volume that has the name of one in the backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum OnExisting {
    /// The restore is refused.
    #[default]
    Refuse,
    /// It stays as it is, and the restore creates the others.
    Keep,
    /// The restored one takes its place, and its data becomes a kept disk. VMs must be stopped.
    Replace,
    /// Like `replace` for one that is lost with a node which an operator has declared down. Others stay.
    ReplaceLost,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(OnExisting);

/// How far a restore has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum RestorePhase {
    /// It stores the images and kernels that the cluster lacks.
    Preparing,
    /// It fills temporary VMs and volumes.
    Downloading,
    /// These have got their final names. It creates services and starts VMs.
    Finishing,
    /// Everything is restored.
    Complete,
    /// It has ended, but data was lost, or a service or a start was refused.
    Incomplete,
    /// It has ended without a change of any VM or volume.
    Failed,
    /// The same, because a user has cancelled it.
    Cancelled,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(RestorePhase);

impl fmt::Display for RestorePhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Preparing => "preparing",
            Self::Downloading => "downloading",
            Self::Finishing => "finishing",
            Self::Complete => "complete",
            Self::Incomplete => "incomplete",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// A restore as the API reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupRestoreView {
    /// Id.
    pub id: VmId,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// The backup.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::VmId))]
    pub backup: BackupId,
    /// What that backup contains.
    pub subject: BackupSubject,
    /// When that backup was requested, in milliseconds of Unix time.
    pub backup_at_ms: u64,
    /// How far it has come.
    pub phase: RestorePhase,
    /// When it was requested, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it ended, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// The bytes that it has downloaded, and those that it is known to need.
    pub progress: BytesDone,
    /// The VMs and volumes that it has restored, with their new names. Lists leave them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restored: Vec<BackupSubject>,
    /// Why it has failed or is incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// What differs from the time of the backup, such as an address. Lists leave them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}
