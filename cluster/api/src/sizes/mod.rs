//! The sizes that a VM gets if its user states none.

mod heap;
mod resolve;

use serde::{Deserialize, Serialize};

/// Default sizes. Each may be absent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Sizes {
    /// Number of vCPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 32))]
    pub vcpus: Option<u8>,
    /// Memory in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 32, maximum = 1048576))]
    pub memory_mib: Option<u32>,
    /// The size in MiB with which a disk or volume begins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 16, maximum = 16777216))]
    pub disk_mib: Option<u64>,
    /// The `standby_ms` of new VMs and volumes that can have one and are not disposable. 0: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 3600000))]
    pub standby_ms: Option<u64>,
}

impl Sizes {
    /// Whether all are absent.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// These sizes, and those of `other` for the absent ones.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            vcpus: self.vcpus.or(other.vcpus),
            memory_mib: self.memory_mib.or(other.memory_mib),
            disk_mib: self.disk_mib.or(other.disk_mib),
            standby_ms: self.standby_ms.or(other.standby_ms),
        }
    }
}

/// The default sizes of a project or of the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Defaults {
    /// What is set for the cluster.
    pub cluster: Sizes,
    /// What is set for the project.
    pub project: Sizes,
    /// What new VMs get. For an absent size they get the default in the description of `VmSpec`.
    pub effective: Sizes,
    /// The most memory in MiB that a VM gets because of its heap or shared memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub estimate_mib_max: Option<u32>,
}

/// The sizes of a specification that its user has not stated. Their fields hold the values for a cluster
/// without defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Unstated {
    /// Present if the vCPUs are not stated: how many are needed at least.
    pub vcpus: Option<u8>,
    /// The same for the memory, in MiB.
    pub memory_mib: Option<u32>,
    /// The size of the disk is not stated.
    pub disk: bool,
}

impl Unstated {
    /// No size is stated.
    pub const ALL: Self = Self { vcpus: Some(0), memory_mib: Some(0), disk: true };
}
