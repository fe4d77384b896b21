//! Version and health of the node that responds, and the checks of its host.

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};

/// The program that responds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Version {
    /// Version of the node's program.
    pub version: String,
    /// Name of the node.
    pub node: String,
    /// Feature level of the cluster.
    pub feature_level: u32,
    /// Those of `image:import`, `image:pull` and `image:prune` that the caller may not take. A client then
    /// uses the images of a project instead of the common ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub denied: Vec<String>,
}

/// Health of the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = NodeHealth))]
pub struct Health {
    /// The node reaches a majority of the voters, and knows a leader.
    pub ready: bool,
    /// Name of the leader, if known.
    pub leader: Option<String>,
    /// The node's agent responds.
    pub agent: bool,
    /// The node reaches no majority of the voters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_majority: bool,
    /// What is wrong, in one sentence each.
    pub problems: Vec<String>,
}

/// What a node says when the others do not answer it.
pub const NO_MAJORITY: &str = "this node reaches no majority of the voters";

/// What the node does for a request that it has not answered yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RequestProgress {
    /// The slow step that the request waits for, for people. Absent if there is none, or no such request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// Milliseconds since that step, or work that it may be queued behind, last made progress.
    pub idle_ms: u64,
}

/// The result of one check of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Finding {
    /// What was checked, for example `cgroup v2`.
    pub check: String,
    /// `ok`, `warning` (works with restrictions) or `bad` (VMs cannot run).
    pub state: String,
    /// What was found.
    pub found: String,
    /// How to fix it, if there is something to fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// What was found, for programs. Most findings have no code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<FindingCode>,
}

/// The findings that programs tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum FindingCode {
    /// The host runs small guests, but no Linux.
    SmallGuestsOnly,
    /// The settings switch templates off, so no VM starts warm.
    TemplatesOff,
    /// A template is being made or checked, so a later start may be warm.
    TemplatesBusy,
    /// The template that was last asked for does not fit.
    TemplatesFull,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(FindingCode);

/// The answer to a health probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Probe {
    /// The result.
    pub status: ProbeStatus,
    /// Absent for callers without a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checks: Option<Checks>,
}

/// The result of a health probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ProbeStatus {
    /// The process answers.
    Alive,
    /// The node has not started all its parts yet.
    Starting,
    /// It has started them.
    Started,
    /// It serves reads and changes.
    Ready,
    /// A check is down, or the node is stopping.
    NotReady,
    /// The node is cordoned or drained.
    Maintenance,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(ProbeStatus);

/// What a node needs to be ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Checks {
    /// Its disk.
    pub storage: StorageCheck,
    /// Its connections to other nodes.
    pub p2p: PeersCheck,
    /// Its leader.
    pub consensus: ConsensusCheck,
}

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum UpOrDown {
    /// It works.
    Up,
    /// It does not.
    Down,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(UpOrDown);

impl From<bool> for UpOrDown {
    fn from(is_up: bool) -> Self {
        if is_up { Self::Up } else { Self::Down }
    }
}

/// Whether the node can write to its state folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StorageCheck {
    /// The result.
    pub status: UpOrDown,
    /// How long a write with a flush took, or has taken so far.
    pub latency_ms: u64,
}

/// Whether a majority of the voters replies to the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PeersCheck {
    /// The result.
    pub status: UpOrDown,
    /// Other nodes that are up; 0 without a majority.
    pub peers: usize,
}

/// Whether the node knows a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConsensusCheck {
    /// The result.
    pub status: UpOrDown,
    /// This node is the leader.
    pub leader: bool,
}

/// What a reload of a node's settings has done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Reloaded {
    /// Name of the node.
    pub node: String,
    /// Keys of the changed settings that are in effect now.
    pub applied: Vec<String>,
    /// Changed settings that keep their old values.
    pub refused: Vec<RefusedSetting>,
}

/// A change that a reload has not applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RefusedSetting {
    /// Key of the setting.
    pub setting: String,
    /// Why.
    pub reason: String,
}
