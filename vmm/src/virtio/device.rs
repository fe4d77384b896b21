//! The interface between virtio devices and the I/O thread that runs them.
//!
//! ```text
//!            driver sets DRIVER_OK: activate()
//!  Inactive ─────────────────────────────────► Active   queue kicks, descriptor events, control requests
//!     ▲                                          │
//!     └────────────── reset: deactivate() ◄──────┘
//! ```
//!
//! The PCI transport (registers, MSI-X table) serves the vCPU threads. Only the I/O thread uses the device
//! itself. The part of the device's configuration that vCPUs read is a [`ConfigSpace`], which both share.

use std::any::Any;
use std::ops::Range;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;

use super::queue::Queue;
pub use crate::memory::dirty::{GuestMemory, Slice};
use crate::snapshot::codec::{Invalid, Reader, Writer};
use crate::stats::Samples;

/// Virtio device ids (virtio 1.3 section 5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum DeviceKind {
    /// Network card.
    Net = 1,
    /// Block device.
    Block = 2,
    /// Entropy source.
    Rng = 4,
    /// Memory balloon.
    Balloon = 5,
    /// Host-guest streams.
    Vsock = 19,
    /// File system of the host.
    FileSystem = 26,
    /// Persistent memory.
    Pmem = 27,
}

/// Device-specific configuration space of at most 256 bytes, which vCPUs can read while the I/O thread owns
/// the device.
#[derive(Debug, Clone, Default)]
pub struct ConfigSpace {
    bytes: Arc<Mutex<Vec<u8>>>,
    /// The bytes that the driver may write.
    writable: [Range<usize>; 2],
    /// How often the device has changed it.
    changes: Arc<AtomicU8>,
}

impl ConfigSpace {
    /// A configuration space with this content.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self::with_writable(bytes, Default::default())
    }

    /// Like [`Self::new`], with two parts that the driver may write.
    pub fn with_writable(bytes: Vec<u8>, writable: [Range<usize>; 2]) -> Self {
        Self { bytes: Arc::new(Mutex::new(bytes)), writable, changes: Arc::default() }
    }

    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        ignore_poison(self.bytes.lock())
    }

    /// Begins a change by the device. The number of changes grows before the driver can read the new content.
    fn change(&self) -> MutexGuard<'_, Vec<u8>> {
        let bytes = self.bytes();
        self.changes.fetch_add(1, Ordering::Relaxed);
        bytes
    }

    /// How often the device has changed the content, for the driver's check that it did not read half of a
    /// change (virtio 1.3 section 4.1.4.3.1).
    pub fn changes(&self) -> u8 {
        self.changes.load(Ordering::Relaxed)
    }

    /// Reads at `offset`; bytes beyond the end read as 0.
    pub fn read(&self, offset: usize, data: &mut [u8]) {
        let bytes = self.bytes();
        data.fill(0);
        let from = bytes.get(offset..).unwrap_or_default();
        for (to, from) in data.iter_mut().zip(from) {
            *to = *from;
        }
    }

    /// Replaces the content (for example after a resize). The caller raises the configuration interrupt.
    pub fn set(&self, new: Vec<u8>) {
        *self.change() = new;
    }

    /// Writes at `offset` for the driver. Bytes that it may not write stay as they are.
    pub fn write(&self, offset: usize, data: &[u8]) {
        let mut bytes = self.bytes();
        let is_writable = |at: usize| self.writable.iter().any(|part| part.contains(&at));
        for (at, from) in (offset..).zip(data).filter(|(at, _)| is_writable(*at)) {
            bytes.get_mut(at).into_iter().for_each(|to| *to = *from);
        }
    }

    /// Returns the four-byte field at `offset`.
    pub fn field(&self, offset: usize) -> u32 {
        let mut bytes = [0; 4];
        self.read(offset, &mut bytes);
        u32::from_le_bytes(bytes)
    }

    /// Sets the four-byte field at `offset` for the device. The caller raises the interrupt, as after
    /// [`Self::set`].
    pub fn set_field(&self, offset: usize, value: u32) {
        let mut bytes = self.change();
        bytes.iter_mut().skip(offset).zip(value.to_le_bytes()).for_each(|(to, from)| *to = from);
    }
}

/// Raises interrupts of one device; cheap to clone, usable from any thread.
pub trait Interrupt: Send + Sync {
    /// Notifies the driver that queue `index` has used buffers.
    fn used(&self, index: u16);
    /// Notifies the driver that the configuration space has changed.
    fn config_changed(&self);
    /// Sets DEVICE_NEEDS_RESET and notifies the driver (virtio 1.3 section 2.1.2), for example because its
    /// rings are invalid. The device then ignores its queues until it is reset.
    fn needs_reset(&self);
    /// The event that signals kicks of queue `index`, for a kernel that serves the queue itself (vhost). A
    /// device that passes it on must stop the I/O thread's watch of it.
    fn kick_fd(&self, _index: u16) -> Option<RawFd> {
        None
    }
    /// An event that raises the interrupt of queue `index` within the kernel (irqfd), as long as the driver
    /// has not masked its vector. Interrupts of a masked vector are raised when it is unmasked.
    fn call_fd(&self, _index: u16) -> Option<RawFd> {
        None
    }
}

/// What a device gets when its driver is ready.
pub struct Activation {
    /// Guest memory.
    pub memory: GuestMemory,
    /// The negotiated features.
    pub features: u64,
    /// The queues, by index. Queues that the driver did not enable have [`Queue::is_enabled`] false.
    pub queues: Vec<Queue>,
    /// How to raise interrupts.
    pub interrupt: Arc<dyn Interrupt>,
}

/// Registers descriptors that the I/O thread watches for a device. The device chooses the `token`, and
/// [`Device::on_event`] gets it back.
pub trait Watch {
    /// Watches `fd`. `events` is a set of `EPOLLIN`, `EPOLLOUT`, `EPOLLET`, `EPOLLRDHUP`.
    ///
    /// # Errors
    /// The system call failed.
    fn add(&mut self, fd: RawFd, events: u32, token: u64) -> std::io::Result<()>;
    /// Changes the events and the token of a watched descriptor.
    ///
    /// # Errors
    /// The system call failed.
    fn modify(&mut self, fd: RawFd, events: u32, token: u64) -> std::io::Result<()>;
    /// Stops watching. Must be called before the descriptor is closed.
    fn remove(&mut self, fd: RawFd);
}

/// What is wrong with the storage behind a device, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StorageProblem {
    /// It has no room for what the guest wrote. The requests wait in the device until [`Device::try_again`]
    /// finds room. The vCPUs must be stopped until then.
    Full,
    /// A flush has failed. All later ones fail until the VM is started again, because we cannot tell which
    /// writes are lost.
    Lost,
}

/// What the registers of a device show before its driver is ready.
pub struct DeviceInfo<'a> {
    /// Kind of device.
    pub kind: DeviceKind,
    /// Features that the device supports. The transport adds VERSION_1 and the features of the rings.
    pub features: u64,
    /// Largest size of each queue, a power of two. The length of the list is the number of queues.
    pub queue_sizes: &'a [u16],
    /// The configuration space, which the transport shares.
    pub config: &'a ConfigSpace,
}

/// A virtio device. All methods but the first two run on the I/O thread and must not block.
pub trait Device: Any + Send {
    /// Describes the device.
    fn info(&self) -> DeviceInfo<'_>;
    /// Those of its features that are not shown to drivers, because some hosts lack them. A restored driver
    /// that has negotiated them keeps them. Default: none.
    fn withheld_features(&self) -> u64 {
        0
    }
    /// The driver is ready.
    fn activate(&mut self, activation: Activation, watch: &mut dyn Watch);
    /// The driver kicked queue `index`.
    fn on_kick(&mut self, index: u16, watch: &mut dyn Watch);
    /// A watched descriptor is ready.
    fn on_event(&mut self, token: u64, events: u32, watch: &mut dyn Watch);
    /// The driver resets the device: stop watching, wait for what is in flight, drop queues and memory.
    fn deactivate(&mut self, watch: &mut dyn Watch);
    /// The VM was paused (`true`) or resumed (`false`). A paused device starts nothing new. When this method
    /// returns after `true`, the device is at rest: requests that it had begun to execute are finished and
    /// published. The device may keep the newest chains if it has only taken them, because it takes them
    /// again after a restore. Default: does nothing.
    fn on_pause(&mut self, _paused: bool, _watch: &mut dyn Watch) {}
    /// Writes the state that a snapshot needs besides registers, queues and configuration space, which the
    /// transport saves. Called while paused. Default: writes nothing.
    fn save(&self, _to: &mut Writer) {}
    /// Reads what [`Self::save`] of a device of the same kind wrote. Others may have changed it since. Called
    /// once, before the device is activated, also if no driver used it at the snapshot. Default: reads
    /// nothing.
    ///
    /// # Errors
    /// The state is invalid.
    fn restore(&mut self, _from: &mut Reader<'_>) -> Result<(), Invalid> {
        Ok(())
    }
    /// Writes state that older versions of the VMM do not know. They skip it, so they can still restore the
    /// guest. Default: writes nothing.
    fn save_optional(&self, _to: &mut Writer) {}
    /// Reads what [`Self::save_optional`] wrote. Not called if it wrote nothing.
    ///
    /// # Errors
    /// The state is invalid.
    fn restore_optional(&mut self, _from: &mut Reader<'_>) -> Result<(), Invalid> {
        Ok(())
    }
    /// Writes the connections that continue if the VM stays the same. Default: writes nothing.
    fn save_connections(&self, _to: &mut Writer) {}
    /// Reads what [`Self::save_connections`] wrote. Called last, and not for a copy of the VM.
    ///
    /// # Errors
    /// The state is invalid.
    fn restore_connections(&mut self, _from: &mut Reader<'_>) -> Result<(), Invalid> {
        Ok(())
    }
    /// Continues at the end of its log files, which another process has written. Default: does nothing.
    fn reopen_files(&mut self) {}
    /// Adds what the kernel has written for the device to the dirty maps of memory. Default: does nothing.
    fn collect_writes(&self) {}
    /// The problem of its storage, if there is one. Default: none.
    fn storage_problem(&self) -> Option<StorageProblem> {
        None
    }
    /// Retries the requests that wait because of [`StorageProblem::Full`]. Default: does nothing.
    fn try_again(&mut self, _watch: &mut dyn Watch) {}
    /// Why the device asked for a reset, until it gets one.
    fn failure(&self) -> Option<String> {
        None
    }
    /// Counters by name, for example `read_bytes`.
    fn counters(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
    /// All counters, also those per queue, and histograms. Default: [`Self::counters`].
    fn samples(&self, samples: &mut Samples) {
        samples.counters(None, &self.counters());
    }
}

impl dyn Device {
    /// The device as one of this kind, for requests that only that kind supports.
    pub fn as_kind<D: Device>(&mut self) -> Option<&mut D> {
        (self as &mut dyn Any).downcast_mut()
    }
}
