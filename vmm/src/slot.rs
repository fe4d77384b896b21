//! A device at its place on the PCI bus.

use std::sync::Arc;

use crate::device_id::DeviceId;
use crate::virtio::device::Device;
use crate::virtio::transport::Transport;

/// A device and its registers.
pub struct Slot {
    /// Which device this is.
    pub id: DeviceId,
    /// The id as text, for example `blk.root`: the prefix of its counters.
    pub name: String,
    /// The device.
    pub device: Box<dyn Device>,
    /// Its registers.
    pub transport: Arc<Transport>,
    /// Whether the device has been activated and not yet deactivated.
    pub active: bool,
}

/// Devices and their ids, in the order in which the guest finds them.
pub(crate) type NamedDevices = Vec<(DeviceId, Box<dyn Device>)>;
