//! Identifies the virtio devices of a VM.

use std::fmt;

/// A device of a VM, with its id from the configuration if a VM can have several of its kind.
#[derive(Debug, PartialEq, Eq)]
pub enum DeviceId {
    /// A disk.
    Disk(String),
    /// A network card.
    Nic(String),
    /// A persistent memory.
    Pmem(String),
    /// A virtio-fs device, by its tag.
    FileSystem(String),
    /// The vsock device.
    Vsock,
    /// The entropy source.
    Rng,
    /// The memory balloon.
    Balloon,
}

/// The name in counters and messages. Snapshots store it, so it must not change.
impl fmt::Display for DeviceId {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(id) => write!(to, "blk.{id}"),
            Self::Nic(id) => write!(to, "net.{id}"),
            Self::Pmem(id) => write!(to, "pmem.{id}"),
            Self::FileSystem(tag) => write!(to, "fs.{tag}"),
            Self::Vsock => to.write_str("vsock"),
            Self::Rng => to.write_str("rng"),
            Self::Balloon => to.write_str("balloon"),
        }
    }
}
