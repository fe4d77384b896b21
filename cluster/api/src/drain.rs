//! The plan of a drain.

use serde::{Deserialize, Serialize};

/// What a drain does with one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainedVm {
    /// The VM as `PROJECT/NAME`. Absent if the caller may not see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Its present node.
    pub node: String,
    /// The node on which it starts. Absent if it stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Its disk is on a storage, and moves with it. Otherwise it gets an empty disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_disk: bool,
    /// Why it stays, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}
