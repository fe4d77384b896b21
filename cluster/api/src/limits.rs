//! Limits for the disk and network traffic of a VM.

use serde::{Deserialize, Serialize};

/// Smallest [`Limits::disk_bps`]. With less, a guest reads its programs for minutes before it is ready.
pub const DISK_BPS_MIN: u64 = 1 << 20;
/// Smallest [`Limits::disk_iops`], for the same reason.
pub const DISK_IOPS_MIN: u64 = 100;
/// Smallest [`Limits::net_bps`] (1 Mbit/s). With less, a single segment of 64 KiB takes longer than TCP waits
/// before it sends it again.
pub const NET_BPS_MIN: u64 = 125_000;

/// Limits for the disk and network traffic of a VM. What is absent is not limited.
///
/// They hold on average. After a pause, a disk or the network may pass what the limit allows in one second at
/// once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Limits {
    /// Bytes per second of each disk, reads and writes together. The disks of a VM are its own one, its
    /// image, the modules of its kernel, and each volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bps: Option<u64>,
    /// Reads and writes per second of each disk, together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_iops: Option<u64>,
    /// Bytes per second of the network, in each direction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub net_bps: Option<u64>,
}

impl Limits {
    /// Whether nothing is limited.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
