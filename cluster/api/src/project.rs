//! Quotas: the most that a project's VMs may use together.

use serde::{Deserialize, Serialize};

use crate::ProjectName;

/// A project that has something in it, or that the rights of the caller name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProjectView {
    /// Its name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: ProjectName,
}

/// The quota of a project. An absent limit means no limit. Each VM counts with the resources it was created
/// with, from its creation until nothing of it is left, whether it runs or not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Quota {
    /// Number of VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vms: Option<u64>,
    /// vCPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u64>,
    /// Memory in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u64>,
    /// Writable disks in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_mib: Option<u64>,
}

/// What the VMs of a project use together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Usage {
    /// Number of VMs.
    pub vms: u64,
    /// vCPUs.
    pub vcpus: u64,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Writable disks in MiB.
    pub disk_mib: u64,
}

/// Quota and usage of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QuotaView {
    /// Name of the project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// The limits.
    pub quota: Quota,
    /// What its VMs use.
    pub used: Usage,
    /// The part of `used.disk_mib` that kept disks take. Absent if none counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_mib: Option<u64>,
    /// The limit of its own images in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images_limit_mib: Option<u64>,
    /// The size of its own images in MiB. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images_used_mib: Option<u64>,
}

/// The limit of a project's own images. Clients that replace the other limits leave it as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageQuota {
    /// Their size in MiB. Without it, images may have as much as `disk_mib` of the quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_mib: Option<u64>,
}

/// A limit that is exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Excess {
    /// The limited resource, in words for messages.
    pub what: &'static str,
    /// The limit.
    pub limit: u64,
    /// What the VMs would use.
    pub total: u64,
}

impl Quota {
    /// Returns the first limit that `usage` exceeds.
    pub fn passed_by(&self, usage: &Usage) -> Option<Excess> {
        [
            ("VMs", self.vms, usage.vms),
            ("vCPUs", self.vcpus, usage.vcpus),
            ("MiB of memory", self.memory_mib, usage.memory_mib),
            ("MiB of disk", self.disk_mib, usage.disk_mib),
        ]
        .into_iter()
        .find_map(|(what, limit, total)| {
            limit.filter(|limit| total > *limit).map(|limit| Excess { what, limit, total })
        })
    }
}

impl Usage {
    /// Returns the sum of both.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.with(other, u64::saturating_add)
    }

    /// Returns what is left without `other`, at least 0 of each resource.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.with(other, u64::saturating_sub)
    }

    fn with(self, other: Self, count: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            vms: count(self.vms, other.vms),
            vcpus: count(self.vcpus, other.vcpus),
            memory_mib: count(self.memory_mib, other.memory_mib),
            disk_mib: count(self.disk_mib, other.disk_mib),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_may_reach_a_quota_but_not_exceed_it() {
        let quota = Quota { vcpus: Some(4), disk_mib: Some(10), ..Quota::default() };
        let usage = |vcpus, disk_mib| Usage { vms: 9, vcpus, memory_mib: 9, disk_mib };
        assert_eq!(quota.passed_by(&usage(4, 10)), None);
        assert_eq!(quota.passed_by(&usage(5, 11)), Some(Excess { what: "vCPUs", limit: 4, total: 5 }));
        assert_eq!(quota.passed_by(&usage(4, 11)).map(|excess| excess.what), Some("MiB of disk"));
    }
}
