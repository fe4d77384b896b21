//! What the kernel of a host counts for its VMs.

use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

/// Which counters are read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Scope {
    /// All of them.
    #[default]
    All,
    /// Only processor time, which takes one file for each VM instead of five.
    Cpu,
}

/// Use of all VMs that run on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostUsage {
    /// When the reading began, in microseconds of CLOCK_MONOTONIC.
    pub at_us: u64,
    /// The VMs, ordered by id.
    pub vms: Vec<VmUsage>,
}

/// Use of one VM since its start. What the kernel does not count is absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmUsage {
    /// The VM.
    pub vm: VmId,
    /// Microseconds from [`HostUsage::at_us`] until its counters were read.
    #[serde(default)]
    pub after_us: u64,
    /// Processor time of guest and VMM in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_us: Option<u64>,
    /// All memory that is charged to the VM, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The part of it that belongs to no file: the memory that the guest has used, and a little of the VMM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// The part of the used memory that is in huge pages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub huge_bytes: Option<u64>,
    /// Bytes read from disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_bytes: Option<u64>,
    /// Bytes written to disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_bytes: Option<u64>,
    /// Space that its volume takes, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
}

impl VmUsage {
    /// A VM of which nothing is known.
    pub fn unknown(vm: VmId) -> Self {
        Self {
            vm,
            after_us: 0,
            cpu_us: None,
            memory_bytes: None,
            used_bytes: None,
            huge_bytes: None,
            read_bytes: None,
            written_bytes: None,
            disk_bytes: None,
        }
    }
}
