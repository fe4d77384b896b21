//! Backups of VMs, volumes, applications and projects, and the targets that store them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};
use crate::{BackupId, ProjectName};

/// Takes the place of a cluster's id if a backup does not say which cluster has made it.
pub const UNKNOWN_CLUSTER: &str = "unknown";

/// What a backup contains. Its text is `vm:NAME`, `volume:NAME`, `app:NAME` or `project`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupSubject {
    /// Its kind.
    pub kind: SubjectKind,
    /// Its name. Absent for the project.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
}

/// The kinds of things that can be backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum SubjectKind {
    /// A VM with its disk, its named volumes and its image.
    Vm,
    /// A named volume.
    Volume,
    /// The VMs and volumes of an application.
    Application,
    /// All VMs and volumes of the project.
    Project,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(SubjectKind);

impl fmt::Display for BackupSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            SubjectKind::Project => return f.write_str("project"),
            SubjectKind::Vm => "vm",
            SubjectKind::Volume => "volume",
            SubjectKind::Application => "app",
            SubjectKind::Unknown(name) => name.as_str(),
        };
        write!(f, "{kind}:{}", self.name)
    }
}

impl FromStr for BackupSubject {
    type Err = String;

    /// Also takes a slash for the colon, as kubectl does.
    fn from_str(text: &str) -> Result<Self, String> {
        let (kind, name) = match text.split_once([':', '/']) {
            None if text == "project" => (SubjectKind::Project, ""),
            Some(("vm", name)) if !name.is_empty() => (SubjectKind::Vm, name),
            Some(("volume", name)) if !name.is_empty() => (SubjectKind::Volume, name),
            Some(("app" | "application", name)) if !name.is_empty() => (SubjectKind::Application, name),
            _ => return Err("must be vm:NAME, volume:NAME, app:NAME or project".into()),
        };
        Ok(Self { kind, name: name.to_owned() })
    }
}

/// Where a target stores backups. It has either `folder` or `bucket`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TargetPlace {
    /// The absolute path of a folder. All hosts must have the same folder there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// A bucket of an S3 server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<TargetBucket>,
}

/// A bucket of an S3 server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TargetBucket {
    /// The server, such as `https://s3.eu-west-1.amazonaws.com`.
    pub endpoint: String,
    /// Name of the bucket.
    pub name: String,
    /// The path inside the bucket, without a slash at either end.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    /// The region, for signatures.
    pub region: String,
    /// The id of the access key.
    pub access_key: String,
    /// Certificates of authorities that are trusted for this server, as PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_pem: Option<String>,
}

impl fmt::Display for TargetPlace {
    /// The address in the form that restic takes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(TargetBucket { endpoint, name, prefix, .. }) = &self.bucket else {
            return f.write_str(self.folder.as_deref().unwrap_or_default());
        };
        let slash = if prefix.is_empty() { "" } else { "/" };
        write!(f, "s3:{}/{name}{slash}{prefix}", endpoint.trim_end_matches('/'))
    }
}

/// Body of a request that adds a target, or changes its credentials or settings. Its place cannot change.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PutBackupTarget {
    /// Where it stores backups.
    pub place: TargetPlace,
    /// The secret of the access key. Required for a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<String>,
    /// The recovery key of the cluster that has used the place before. Absent: the key that the target has,
    /// or else that of this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_key: Option<String>,
    /// Use it when a request names no target. The first one that is not read-only gets this anyway.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub default: bool,
    /// Never write to it. It stays so until it is removed, and cannot be the default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

impl fmt::Debug for PutBackupTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PutBackupTarget").field("place", &self.place).finish_non_exhaustive()
    }
}

/// A target as the API reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupTargetView {
    /// Name.
    pub name: String,
    /// It is used when a request names no target.
    pub default: bool,
    /// The cluster never writes to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// When it was added, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// Where it stores backups. Only callers that may change targets see this and the following fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<TargetPlace>,
    /// The number of its backups in all projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<u64>,
    /// When the cluster last checked and pruned it, in milliseconds of Unix time. Absent while that is due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checked_at_ms: Option<u64>,
    /// What went wrong then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The key that opens the cluster's backups. It is also their password for restic.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecoveryKey {
    /// The key.
    pub key: String,
    /// The keys of the targets that were added with the key of another cluster, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub other_keys: BTreeMap<String, String>,
}

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecoveryKey").finish_non_exhaustive()
    }
}

/// Body of a request that begins a backup. Repeating it with the same id returns that backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateBackup {
    /// Id, chosen by the client.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::VmId))]
    pub id: BackupId,
    /// What to back up.
    pub subject: BackupSubject,
    /// Name of the target. Absent: the default target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
}

/// How far a backup has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum BackupPhase {
    /// Its data is being saved.
    Running,
    /// The target has all of its data.
    Complete,
    /// Some of its parts have failed. The others can be restored.
    Incomplete,
    /// Nothing of it can be restored.
    Failed,
    /// It is being removed from its target.
    Deleting,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(BackupPhase);

impl fmt::Display for BackupPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Incomplete => "incomplete",
            Self::Failed => "failed",
            Self::Deleting => "deleting",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// How many bytes of a long operation are done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BytesDone {
    /// The bytes that are done.
    pub done: u64,
    /// All bytes that are known so far.
    pub total: u64,
}

/// The newest check of all data of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupCheck {
    /// When it ended, in milliseconds of Unix time. Absent while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// How far it has come.
    #[serde(default)]
    pub progress: BytesDone,
    /// Why the data could not be checked. Damage is in the field `damage` of the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A backup as the API reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupView {
    /// Id.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::VmId))]
    pub id: BackupId,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// What it contains.
    pub subject: BackupSubject,
    /// Name of its target.
    pub target: String,
    /// Name of the schedule that has created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The id of the cluster that has made it, or `unknown`. Absent: this cluster has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// How far it has come.
    pub phase: BackupPhase,
    /// When it was requested, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it ended, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// The bytes that it has read from disks and images, and those that it has to read.
    pub progress: BytesDone,
    /// The bytes that it has added to the target.
    pub added_bytes: u64,
    /// Why it has failed or is incomplete, or why it cannot be removed yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// What a check has found to be lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// The newest check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<BackupCheck>,
    /// Its parts. Lists leave them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<BackupPartView>,
}

/// A VM with the volumes to which it writes, or a single volume. Its disks are from one instant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupPartView {
    /// The VM or the volume.
    pub subject: BackupSubject,
    /// The names of its disks in restic's snapshot.
    pub disks: Vec<String>,
    /// The instant, in milliseconds of Unix time. Absent until the part is saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// The id of restic's snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
