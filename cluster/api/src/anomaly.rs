//! Anomalies: problems that a node finds in the history of its host and its VMs.

use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use crate::ProjectName;
use crate::tolerant::{UnknownName, open_enum};

/// What is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum AnomalyKind {
    /// A VM ends soon after each start.
    RestartLoop,
    /// The memory of a host or a VM will soon be full.
    MemoryFilling,
    /// The disk of a VM, or a host's space for disks, will soon be full.
    DiskFilling,
    /// A disk of a host is much slower than before, or than those of other hosts.
    SlowDisk,
    /// A host starts VMs much more slowly than before, or than other hosts.
    SlowStarts,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(AnomalyKind);

impl AnomalyKind {
    /// All kinds that this version knows.
    pub const ALL: [Self; 5] =
        [Self::RestartLoop, Self::MemoryFilling, Self::DiskFilling, Self::SlowDisk, Self::SlowStarts];

    /// Its name in the API, in events and in metrics.
    pub fn name(&self) -> &str {
        match self {
            Self::RestartLoop => "restart_loop",
            Self::MemoryFilling => "memory_filling",
            Self::DiskFilling => "disk_filling",
            Self::SlowDisk => "slow_disk",
            Self::SlowStarts => "slow_starts",
            Self::Unknown(name) => name.as_str(),
        }
    }

    /// Whether it says that a host is slow.
    pub fn is_slowness(self) -> bool {
        matches!(self, Self::SlowDisk | Self::SlowStarts)
    }
}

/// An anomaly that has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Anomaly {
    /// What is wrong.
    pub kind: AnomalyKind,
    /// The node that has found it.
    pub node: String,
    /// The VM that it is about. Absent: it is about the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<AnomalyVm>,
    /// When it was found, in milliseconds of Unix time.
    pub since_ms: u64,
    /// The figures that showed it at that time.
    pub message: String,
    /// What an operator can do.
    pub remedy: String,
    /// A command for the remedy.
    pub command: String,
}

/// The VM of an anomaly.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AnomalyVm {
    /// Its id.
    pub id: VmId,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Its name.
    pub name: String,
}
