//! The plan and the progress of a drain.

use serde::{Deserialize, Serialize};

use crate::moves::{MoveMethod, MoveProgress};

/// What a drain does with one VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainedVm {
    /// The VM as `PROJECT/NAME`. Absent if the caller may not see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Its present node.
    pub node: String,
    /// The node to which it goes. Absent if it stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Its disk moves with it, or is on a storage.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_disk: bool,
    /// Why it stays, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// It stays only for a while, for example until a copy of its disk is complete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
    /// How it moves with its data. Absent if it stays, or if it is only started on the target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<MoveMethod>,
    /// Why it cannot move live, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method_reason: Option<String>,
    /// The estimate of the bytes to copy, including all VMs and volumes that must move together with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// What its move has copied. Absent until that has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<MoveProgress>,
    /// Why its last move has failed, if another attempt follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<String>,
}

/// What a drain does with a local volume that does not move with a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainedVolume {
    /// The volume as `PROJECT/NAME`. Absent if the caller may not see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Its present node.
    pub node: String,
    /// The node to which it goes. Absent if it stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Why it stays, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// It stays only for a while.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
    /// The estimate of the bytes to copy, including its snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// What its move has copied. Absent until that has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<MoveProgress>,
    /// Why its last move has failed, if another attempt follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<String>,
}

/// What is left on nodes that are drained. For a node that is not drained, it is what a drain would do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainStatus {
    /// All of these nodes are being drained.
    pub draining: bool,
    /// Always true: VMs move with their data.
    pub moves_data: bool,
    /// The VMs.
    pub vms: Vec<DrainedVm>,
    /// The local volumes that do not move with a VM.
    pub volumes: Vec<DrainedVolume>,
    /// Number of the moves from or to these nodes that have not ended.
    pub unfinished_moves: usize,
}
