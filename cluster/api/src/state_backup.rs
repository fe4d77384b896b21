//! The backups of the cluster's state, and their restore onto empty hosts.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::backup::TargetPlace;
use crate::restore::Difference;
use crate::tolerant::{UnknownName, open_enum};
use crate::{ProjectName, VmId};

/// The times to which the state can be restored, in milliseconds of Unix time. Both ends belong to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Period {
    /// The earliest time.
    pub from_ms: u64,
    /// The latest time.
    pub until_ms: u64,
}

/// The backups of the cluster's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateBackups {
    /// Those in the folder of the node that has answered.
    pub local: StateCopies,
    /// Those in the default target, as of the last upload. Absent without a default target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<StateCopies>,
    /// The id by which targets know this cluster. Absent before the first upload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
}

/// The backups of the cluster's state in one place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateCopies {
    /// Name of the node or the target.
    pub name: String,
    /// The times that can be restored, the oldest first.
    pub periods: Vec<Period>,
    /// The state has not changed since the end of the last period.
    pub current: bool,
    /// Why the last attempt has failed, or what is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Body of a request that restores a cluster into an empty one. Until the restore is finished, repeating it
/// continues with what is missing.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreState {
    /// Where the backups are.
    pub place: TargetPlace,
    /// The secret of the access key. Required for a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<String>,
    /// The recovery key of the cluster that has made them.
    pub recovery_key: String,
    /// The time to restore, in milliseconds of Unix time. Absent: the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// The id of the cluster. Required if the place has backups of several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Restore shared volumes as ordinary ones. Without this they and their VMs are left out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unshare: bool,
    /// The storage for all disks that are restored from backups, or `local`. Absent: the one that each had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// Take over the volumes that are still on the storages, with their newest data. This shuts out the hosts
    /// of the old cluster. With false they are left alone. Required if the old cluster had such volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopt_volumes: Option<bool>,
    /// The old hosts are off, so start the VMs that ran and take the pool addresses at once. Otherwise both
    /// wait until the restore is finished. Adopting the volumes implies this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub start: bool,
}

impl fmt::Debug for RestoreState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestoreState").field("place", &self.place).finish_non_exhaustive()
    }
}

/// How far the restore of a cluster has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum StateRestorePhase {
    /// Projects, networks, secrets and other records are being added.
    Records,
    /// VMs and volumes are being restored.
    Data,
    /// Everything was tried. Some VMs and volumes may be missing.
    Ended,
    /// It cannot continue until the request is repeated.
    Failed,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(StateRestorePhase);

/// The restore of a cluster from a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StateRestoreView {
    /// How far it has come.
    pub phase: StateRestorePhase,
    /// The id of the cluster whose backup it restores.
    pub cluster: String,
    /// The time of the last change in the restored state, in milliseconds of Unix time.
    pub state_at_ms: u64,
    /// Its VMs and volumes.
    pub progress: RestoreCounts,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// What is missing or differs. Those that need a decision come first.
    pub differences: Vec<Difference>,
}

/// How many VMs and volumes of a cluster are back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreCounts {
    /// Those that are back.
    pub done: u64,
    /// Those that the restored state had.
    pub total: u64,
    /// The restore of a backup that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<RunningRestore>,
}

/// Names the restore of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RunningRestore {
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Its id.
    pub id: VmId,
}
