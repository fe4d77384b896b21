//! Edits a saved state of QEMU, to set what QEMU has no working option for.
//!
//! QEMU cannot save its vhost-user vsock device, and does not pass that device's event queue on. Its
//! vhost-user disk can be saved, and passes on any number of queues. So all devices are disks for QEMU. Linux
//! takes the kind of a transitional device from its PCI subsystem id, which is part of the state.

use anyhow::{Context, Result};
use blixard_vmm::DeviceKind;

/// Vendor and device id of a transitional virtio disk, with which its PCI configuration begins.
const TRANSITIONAL_DISK: &[u8] = &[0xF4, 0x1A, 0x01, 0x10];
const SUBSYSTEM_ID: usize = 0x2E;
/// The beginning of a subsection that every device has.
const VIRTQUEUES: &[u8] = b"\x05\x11virtio/virtqueues";
/// The header of the subsection with the sizes that queues have after a reset.
const RING_SIZES: &[u8] = b"\x05\x0Fvirtio/ringsize\0\0\0\x01";
const QUEUES_MAX: u16 = 1024;

/// A device as the guest must see it.
pub struct Device {
    pub slot: usize,
    pub kind: DeviceKind,
    pub queues: u16,
    pub queue_size: u16,
}

/// Sets the kind and the queue sizes of each device. Some versions of QEMU 10 ignore `queue-size`.
pub fn set_devices(state: &mut Vec<u8>, devices: &[Device]) -> Result<()> {
    let mut at = 0;
    for device in devices {
        at = find(state, at, format!("0000:00:{:02x}.0/vhost-user-blk", device.slot).as_bytes())?;
        at = find(state, at, TRANSITIONAL_DISK)? + SUBSYSTEM_ID;
        let id = state.get_mut(at..).and_then(<[u8]>::first_chunk_mut);
        *id.context("QEMU's state is cut off")? = (device.kind as u16).to_le_bytes();
        at = find(state, at, VIRTQUEUES)?;
        let size = |queue| if queue < device.queues { u32::from(device.queue_size) } else { 0 };
        let sizes = (0..QUEUES_MAX).map(size).flat_map(u32::to_be_bytes);
        state.splice(at..at, RING_SIZES.iter().copied().chain(sizes));
    }
    Ok(())
}

fn find(state: &[u8], from: usize, wanted: &[u8]) -> Result<usize> {
    let found = state.get(from..).unwrap_or_default().windows(wanted.len()).position(|bytes| bytes == wanted);
    Ok(from + found.with_context(|| format!("cannot find {} in QEMU's state", wanted.escape_ascii()))?)
}
