//! The configuration space of a disk.

use super::QUEUE_SIZE;
use super::request::{DISCARD_SECTORS_MAX, Limits, RANGES_MAX};

/// `struct virtio_blk_config` (virtio 1.3 section 5.2.4).
pub(super) fn config_bytes(limits: Limits, block_size: u32, zero_sectors: u32) -> Vec<u8> {
    let (discard_max, zero_max) = match limits {
        Limits { read_only: true, .. } => (0, 0),
        Limits { discard: false, .. } => (0, zero_sectors),
        _ => (DISCARD_SECTORS_MAX, zero_sectors),
    };
    // File systems free whole blocks of 4 KiB. They write zeroes into parts of them, which frees nothing.
    let alignment = block_size.max(4096) / 512;
    let mut bytes = Vec::with_capacity(60);
    bytes.extend(limits.sectors.to_le_bytes());
    bytes.extend(0u32.to_le_bytes()); // size_max: not offered
    bytes.extend(u32::from(QUEUE_SIZE - 2).to_le_bytes()); // seg_max: header and status take one descriptor each
    bytes.extend([0; 4]); // geometry: not offered
    bytes.extend(block_size.to_le_bytes());
    bytes.extend([0; 8]); // topology: not offered
    bytes.extend([0, 0]); // writeback: not offered
    bytes.extend(1u16.to_le_bytes()); // num_queues
    bytes.extend(discard_max.to_le_bytes());
    bytes.extend(RANGES_MAX.to_le_bytes());
    bytes.extend(alignment.to_le_bytes());
    bytes.extend(zero_max.to_le_bytes());
    bytes.extend(RANGES_MAX.to_le_bytes());
    bytes.extend([u8::from(limits.discard), 0, 0, 0]); // write_zeroes_may_unmap
    bytes
}
