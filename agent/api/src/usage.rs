//! What the kernel of a host counts for its VMs.

use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

/// Bytes of its cache that ZFS gives up when programs need them. Linux counts them as used, and ZFS may cache
/// nearly all memory. 0 on a host without ZFS.
pub fn zfs_cache_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/spl/kstat/zfs/arcstats").unwrap_or_default();
    above_minimum(&text).unwrap_or(0)
}

/// Each line has a name, a type and a value.
fn above_minimum(arcstats: &str) -> Option<u64> {
    let value = |name: &str| {
        let line = arcstats.lines().find(|line| line.split_whitespace().next() == Some(name))?;
        line.split_whitespace().nth(2)?.parse::<u64>().ok()
    };
    value("size")?.checked_sub(value("c_min")?)
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zfs_gives_up_its_cache_down_to_its_minimum() {
        let with =
            |size| format!("name  type data\nc  4  900\nc_min  4  100\ndata_size  4  7\nsize  4  {size}\n");
        let found = [with(800), with(50), String::new()].map(|text| above_minimum(&text));
        assert_eq!(found, [Some(700), None, None]);
    }
}
