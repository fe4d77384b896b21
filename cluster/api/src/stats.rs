//! What VMs and hosts use: present amounts, and counters from which clients compute rates.

use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use crate::ProjectName;

/// Use of VMs and hosts, as their nodes reported it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StatsList {
    /// The hosts. Empty for callers that may not see nodes.
    pub nodes: Vec<NodeStats>,
    /// The VMs that run.
    pub vms: Vec<VmStats>,
    /// Nodes that did not answer in time.
    #[serde(default)]
    pub unanswered: Vec<String>,
}

/// Use of a host. An unknown value is absent. Counters begin with the boot of the host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeStats {
    /// Name of the node.
    pub node: String,
    /// When the counters were read, in microseconds of the host's CLOCK_MONOTONIC.
    pub at_us: u64,
    /// Number of processors.
    pub cpus: Option<u32>,
    /// Processor time that was used, in microseconds.
    pub cpu_us: Option<u64>,
    /// Memory of the host in bytes.
    pub memory_bytes: Option<u64>,
    /// Memory that is in use and cannot be reclaimed, in bytes.
    pub memory_used_bytes: Option<u64>,
    /// Space for disks of VMs in bytes.
    pub disk_bytes: Option<u64>,
    /// How much of it is used.
    pub disk_used_bytes: Option<u64>,
    /// Bytes read from the host's disks.
    pub read_bytes: Option<u64>,
    /// Bytes written to the host's disks.
    pub written_bytes: Option<u64>,
    /// Bytes received by the host's network cards.
    pub received_bytes: Option<u64>,
    /// Bytes sent by the host's network cards.
    pub sent_bytes: Option<u64>,
}

/// Use of a VM. An unknown value is absent. Counters begin with the start of the VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VmStats {
    /// Id.
    pub id: VmId,
    /// Name.
    pub name: String,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Name of its node.
    pub node: String,
    /// Number of the start that the counters belong to.
    pub start: u64,
    /// When the counters were read, in microseconds of the host's CLOCK_MONOTONIC.
    pub at_us: u64,
    /// Number of vCPUs.
    pub vcpus: u8,
    /// Processor time that it has used, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_us: Option<u64>,
    /// Memory that the guest may use, in bytes.
    pub memory_limit_bytes: u64,
    /// Memory that the guest has used, in bytes. The host gets back only what the guest returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_used_bytes: Option<u64>,
    /// The part of the used memory that the host keeps in huge pages, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_huge_bytes: Option<u64>,
    /// All memory that the host spends on the VM, in bytes: also for its VMM, and as a cache of its disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Thousandths of its memory that the guest says it cannot reclaim. Its page cache does not count.
    /// A guest measures this every 15 s, and reports it only from 500 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_full_permille: Option<u64>,
    /// Size of its disk in bytes.
    pub disk_bytes: u64,
    /// Space that its disk takes on the host, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_used_bytes: Option<u64>,
    /// Bytes read from the host's disks. What comes from the host's memory does not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_bytes: Option<u64>,
    /// Bytes written to the host's disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_bytes: Option<u64>,
    /// Bytes that the VM has received over the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received_bytes: Option<u64>,
    /// Bytes that the VM has sent over the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<u64>,
}

/// The recent use of a VM or a host. Nodes keep it in memory, so it begins again when a node restarts and
/// when a VM moves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UsageHistory {
    /// Time between two samples in milliseconds.
    pub interval_ms: u64,
    /// The samples, oldest first. There are none for the times when a VM did not run.
    pub samples: Vec<UsageSample>,
}

/// The use at one moment, and the rates since the sample before. An unknown value is absent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UsageSample {
    /// When it was taken, in milliseconds of Unix time.
    pub at_ms: u64,
    /// Thousandths of a processor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_milli: Option<u64>,
    /// Memory in use, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_used_bytes: Option<u64>,
    /// Thousandths of its memory that a guest cannot reclaim, from 500 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_full_permille: Option<u64>,
    /// Disk space in use, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_used_bytes: Option<u64>,
    /// Bytes read from disks per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_bps: Option<u64>,
    /// Bytes written to disks per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_bps: Option<u64>,
    /// Bytes received per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received_bps: Option<u64>,
    /// Bytes sent per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_bps: Option<u64>,
}
