//! What the loss of a host costs, and the removal of a node whose host is gone for good.

use serde::{Deserialize, Serialize};

use crate::backup::SubjectKind;
use crate::tolerant::{UnknownName, open_enum};
use crate::{BackupId, VmId};

/// What a VM or a volume comes back from when its host is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Fallback {
    /// Nothing: all its data is lost.
    Nothing,
    /// Its newest backup.
    Backup,
    /// Its standby copy.
    Copy,
    /// Its image, with an empty disk. It is disposable, or has no data.
    Empty,
    /// Its storage, so nothing is lost.
    Storage,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Fallback);

/// What happens to one VM or volume if its host is lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Loss {
    /// Its id.
    pub id: VmId,
    /// `vm` or `volume`. A snapshot is a volume.
    pub kind: SubjectKind,
    /// It as `PROJECT/NAME`. Absent if the caller may not see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Its present node.
    pub node: String,
    /// What it comes back from.
    pub fallback: Fallback,
    /// It comes back without a person's word.
    pub automatic: bool,
    /// The age of the copy or the backup in milliseconds. Absent if it is unknown, or there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
    /// The node that has the copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_node: Option<String>,
    /// The backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::VmId>))]
    pub backup: Option<BackupId>,
    /// What else a person should know, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// Body of a request that removes a node whose host is gone for good.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemoveLostNode {
    /// The ids of the VMs and volumes that are restored from their newest backups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restore: Vec<VmId>,
    /// The ids of those that are removed. Each with the fallback `nothing` must be here, and each with
    /// `backup` in one of the two lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub give_up: Vec<VmId>,
    /// Only check whether the node counts as lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// The removal of a lost node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LostNodeRemoval {
    /// Name of the node.
    pub node: String,
    /// When it began, in milliseconds of Unix time.
    pub began_at_ms: u64,
    /// When it ended, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// What it waits for, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    /// The node is no longer a member.
    pub removed: bool,
    /// What has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// What else a person should know, such as a job that was paused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}
