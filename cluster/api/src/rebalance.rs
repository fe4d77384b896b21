//! Moves that even out the load of the nodes.

use serde::{Deserialize, Serialize};

use crate::ProjectName;
use crate::moves::{MoveMethod, MoveSubject};

/// A move that the cluster proposes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProposedMove {
    /// Whether a VM or a volume moves.
    pub subject: MoveSubject,
    /// Its project. Absent if the caller may not see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub project: Option<ProjectName>,
    /// Its name. Absent if the caller may not see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Its present node.
    pub from: String,
    /// The node to which it should go.
    pub to: String,
    /// `live` evens out processors and memory, and `idle` evens out disks.
    pub method: MoveMethod,
    /// The estimate of the bytes to copy.
    pub size_bytes: u64,
}
