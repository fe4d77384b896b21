//! What an operator sets for a node: its policy, a drain or an announced reboot.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Taint;

/// Settings of a node that an operator controls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodePolicy {
    /// Labels. They take precedence over those that the node was started with.
    pub labels: BTreeMap<String, String>,
    /// Taints.
    pub taints: Vec<Taint>,
    /// vCPUs per 100 processors.
    pub cpu_percent: u32,
    /// MiB of VM memory per 100 MiB of the host's memory.
    pub memory_percent: u32,
    /// MiB of volumes per 100 MiB of disk. Volumes are sparse.
    pub disk_percent: u32,
    /// Memory in MiB that is reserved for the host.
    pub reserve_memory_mib: u64,
    /// Thousandths of processors that are reserved for the host.
    pub reserve_cpu_milli: u64,
    /// Cost of the node, in any unit that all nodes share.
    pub cost: u32,
    /// Number of accelerators that are only counted, by kind.
    pub accelerators: BTreeMap<String, u32>,
    /// The cluster drains the node when its disks or starts are much slower than usual.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drain_when_slow: bool,
}

impl Default for NodePolicy {
    fn default() -> Self {
        Self {
            labels: BTreeMap::new(),
            taints: Vec::new(),
            cpu_percent: 10_000,
            memory_percent: 100,
            disk_percent: 1000,
            reserve_memory_mib: 0,
            reserve_cpu_milli: 0,
            cost: 0,
            accelerators: BTreeMap::new(),
            drain_when_slow: false,
        }
    }
}

/// Body of a drain request; it may be empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainNode {
    /// Time that each VM has to shut down, in milliseconds. Absent: its `stop_grace_ms`, or else 30 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
}

/// Longest time for which a reboot can be announced, in milliseconds (a day).
pub const REBOOT_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// Body of a request that announces the reboot of a node's host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RebootNode {
    /// For how long the VMs of the node stay placed there although it does not respond, in milliseconds, at
    /// most [`REBOOT_MS_MAX`]. 0 withdraws the announcement.
    #[cfg_attr(feature = "openapi", schema(maximum = 86400000))]
    pub for_ms: u64,
}
