//! A pair of queues that the kernel serves (vhost-net): frames pass between guest memory and the tap without
//! this process.
//!
//! ```text
//!   new() ──► Stopped ── start() ──► Running ── stop() ──► Stopped, returns where the rings continue
//! ```
//!
//! The kernel waits for kicks on the transport's events and raises interrupts through the events of its
//! vectors, so this process does no work per frame. If the kernel finds a ring broken, it reports that
//! through [`Vhost::error_fd`].
//!
//! While writes to guest memory are tracked, the kernel logs its own writes. [`Vhost::stop`] and
//! [`Vhost::collect_writes`] add this log to the dirty maps.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::AtomicU64;

use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

use crate::ioctl;
use crate::memory::dirty::PAGE;
use crate::virtio::device::GuestMemory;
use crate::virtio::queue::Queue;

// include/uapi/linux/vhost.h, ioctls of type 0xAF.
const VHOST_GET_FEATURES: libc::Ioctl = ioctl::number(0x8008_AF00);
const VHOST_SET_FEATURES: libc::Ioctl = ioctl::number(0x4008_AF00);
const VHOST_SET_OWNER: libc::Ioctl = ioctl::number(0xAF01);
const VHOST_SET_MEM_TABLE: libc::Ioctl = ioctl::number(0x4008_AF03);
const VHOST_SET_LOG_BASE: libc::Ioctl = ioctl::number(0x4008_AF04);
const VHOST_SET_VRING_NUM: libc::Ioctl = ioctl::number(0x4008_AF10);
const VHOST_SET_VRING_ADDR: libc::Ioctl = ioctl::number(0x4028_AF11);
const VHOST_SET_VRING_BASE: libc::Ioctl = ioctl::number(0x4008_AF12);
const VHOST_GET_VRING_BASE: libc::Ioctl = ioctl::number(0xC008_AF12);
const VHOST_SET_VRING_KICK: libc::Ioctl = ioctl::number(0x4008_AF20);
const VHOST_SET_VRING_CALL: libc::Ioctl = ioctl::number(0x4008_AF21);
const VHOST_SET_VRING_ERR: libc::Ioctl = ioctl::number(0x4008_AF22);
const VHOST_NET_SET_BACKEND: libc::Ioctl = ioctl::number(0x4008_AF30);

/// Features of the rings and of the frame header, which vhost-net has to know. The features of the frames
/// themselves only concern the tap. `VIRTIO_NET_F_MRG_RXBUF`, `VIRTIO_F_INDIRECT_DESC`, `VIRTIO_F_EVENT_IDX`,
/// `VIRTIO_F_VERSION_1`.
const RING_FEATURES: u64 = 1 << 15 | 1 << 28 | 1 << 29 | 1 << 32;
/// `VHOST_F_LOG_ALL`: the kernel logs its writes to buffers.
const LOG_ALL: u64 = 1 << 26;
/// `VHOST_VRING_F_LOG`, as a bit of the flags: the kernel also logs its writes to the used ring.
const RING_LOG: u64 = 1;

/// Why the kernel does not serve a pair of queues.
#[derive(Debug, thiserror::Error)]
pub enum VhostError {
    /// The descriptor is not a vhost-net device, or another process uses it.
    #[error("the descriptor is not an unused /dev/vhost-net")]
    NotVhost(#[source] io::Error),
    /// The event for its errors cannot be created.
    #[error("cannot create the event for errors")]
    Event(#[source] io::Error),
    /// The kernel lacks negotiated features.
    #[error("vhost-net lacks the features {0:#x}")]
    Features(u64),
    /// A queue is not enabled, or the kernel cannot raise its interrupt.
    #[error("queue {0} has no events that the kernel can use")]
    Events(u16),
    /// A ring is not in guest memory.
    #[error("queue {0} is not in guest memory")]
    Memory(u16),
    /// The kernel refused a request.
    #[error("{step} failed")]
    Refused {
        /// The ioctl.
        step: &'static str,
        /// The error of the system.
        #[source]
        source: io::Error,
    },
}

/// A queue with the events of its transport.
pub struct Ring<'a> {
    /// The queue. Nothing else may use it while the kernel serves it.
    pub queue: &'a Queue,
    /// The event that signals kicks.
    pub kick: RawFd,
    /// The event that raises its interrupt.
    pub call: RawFd,
}

/// One descriptor of `/dev/vhost-net`.
pub struct Vhost {
    fd: OwnedFd,
    error: EventFd,
    features: u64,
    /// One bit per page of guest addresses, from 0 on. The kernel sets them. Empty until writes are tracked.
    log: Box<[AtomicU64]>,
}

impl Vhost {
    /// Takes ownership of an unused descriptor of `/dev/vhost-net`.
    ///
    /// # Errors
    /// It is something else, or in use.
    pub fn new(fd: OwnedFd) -> Result<Self, VhostError> {
        let mut features = 0u64;
        // SAFETY: VHOST_GET_FEATURES writes a u64, to `features`.
        let got = unsafe { libc::ioctl(fd.as_raw_fd(), VHOST_GET_FEATURES, &raw mut features) };
        answer(got).map_err(VhostError::NotVhost)?;
        // SAFETY: VHOST_SET_OWNER takes no argument: the kernel's thread uses the memory of this process from
        // now on.
        let owned = unsafe { libc::ioctl(fd.as_raw_fd(), VHOST_SET_OWNER, 0) };
        answer(owned).map_err(VhostError::NotVhost)?;
        let error = EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC).map_err(VhostError::Event)?;
        Ok(Self { fd, error, features, log: Box::default() })
    }

    /// The event that the kernel signals when it finds a ring broken.
    pub fn error_fd(&self) -> RawFd {
        self.error.as_raw_fd()
    }

    /// Clears the event of [`Self::error_fd`].
    pub fn take_error(&self) {
        // If there is nothing to read, an earlier turn has cleared it.
        let _taken = self.error.read();
    }

    /// Lets the kernel serve `rings`, for receiving and sending, between `memory` and `tap`. `features` are
    /// the negotiated ones. With -1 as `tap` the kernel only checks the rings.
    ///
    /// # Errors
    /// The kernel refuses. Then it touches neither queue.
    pub fn start(
        &mut self,
        rings: &[Ring<'_>; 2],
        features: u64,
        memory: &GuestMemory,
        tap: RawFd,
    ) -> Result<(), VhostError> {
        let tracked = memory.iter().any(|region| region.bitmap().map().is_on());
        let wanted = features & RING_FEATURES | if tracked { LOG_ALL } else { 0 };
        if wanted & !self.features != 0 {
            return Err(VhostError::Features(wanted & !self.features));
        }
        if tracked {
            self.begin_log(memory)?;
        }
        self.set("VHOST_SET_FEATURES", VHOST_SET_FEATURES, &wanted)?;
        let table = memory_table(memory);
        let first = table.first().copied().unwrap_or(0);
        // The argument of this call is longer than its number says: a count, followed by that many regions.
        self.set_slice("VHOST_SET_MEM_TABLE", VHOST_SET_MEM_TABLE, &table)?;
        debug_assert!(first > 0);
        for (number, ring) in (0u32..).zip(rings) {
            self.set_ring(number, ring, memory)?;
        }
        for number in [0, 1] {
            if let Err(error) = self.set("VHOST_NET_SET_BACKEND", VHOST_NET_SET_BACKEND, &file(number, tap)) {
                self.detach();
                return Err(error);
            }
        }
        Ok(())
    }

    fn begin_log(&mut self, memory: &GuestMemory) -> Result<(), VhostError> {
        if self.log.is_empty() {
            let end = usize::try_from(memory.last_addr().0).unwrap_or(usize::MAX);
            self.log = (0..=end / (64 * PAGE)).map(|_| AtomicU64::new(0)).collect();
        }
        let address = self.log.as_ptr().expose_provenance() as u64;
        self.set("VHOST_SET_LOG_BASE", VHOST_SET_LOG_BASE, &address)
    }

    fn set_ring(&self, number: u32, ring: &Ring<'_>, memory: &GuestMemory) -> Result<(), VhostError> {
        let queue = ring.queue;
        let [descriptors, available, used] = queue.areas().map(|(address, length)| {
            let place = memory.get_slice(GuestAddress(address), length);
            place.map(|slice| slice.ptr_guard_mut().as_ptr().expose_provenance() as u64)
        });
        let outside = |_| VhostError::Memory(queue.index());
        let (descriptors, available, used) =
            (descriptors.map_err(outside)?, available.map_err(outside)?, used.map_err(outside)?);
        let state = |value: u16| [number, u32::from(value)];
        self.set("VHOST_SET_VRING_NUM", VHOST_SET_VRING_NUM, &state(queue.size()))?;
        self.set("VHOST_SET_VRING_BASE", VHOST_SET_VRING_BASE, &state(queue.next_available()))?;
        // struct vhost_vring_addr: number, flags, descriptors, used, available, the used ring's guest address
        // for the log.
        let flags = if self.log.is_empty() { 0 } else { RING_LOG };
        let [_, _, (used_guest, _)] = queue.areas();
        let address = [u64::from(number) | flags << 32, descriptors, used, available, used_guest];
        self.set("VHOST_SET_VRING_ADDR", VHOST_SET_VRING_ADDR, &address)?;
        for (step, call, fd) in [
            ("VHOST_SET_VRING_KICK", VHOST_SET_VRING_KICK, ring.kick),
            ("VHOST_SET_VRING_CALL", VHOST_SET_VRING_CALL, ring.call),
            ("VHOST_SET_VRING_ERR", VHOST_SET_VRING_ERR, self.error.as_raw_fd()),
        ] {
            self.set(step, call, &file(number, fd))?;
        }
        Ok(())
    }

    fn detach(&self) {
        for number in [0, 1] {
            // Fails only if the descriptor is not vhost-net or not ours, which `new` has checked.
            let _not_ours = self.set("VHOST_NET_SET_BACKEND", VHOST_NET_SET_BACKEND, &file(number, -1));
        }
    }

    /// Moves the kernel's log to the dirty maps. The kernel logs a page after it has written it.
    pub fn collect_writes(&self, memory: &GuestMemory) {
        for region in memory.iter() {
            // Regions begin at multiples of 64 pages.
            let first = usize::try_from(region.start_addr().0).unwrap_or(usize::MAX) / (64 * PAGE);
            region.bitmap().map().take_from(self.log.get(first..).unwrap_or_default());
        }
    }

    /// Stops the kernel, which then touches neither `memory` nor the tap. Returns the position of the next
    /// chain in each ring. All chains before it were given back, because the kernel finishes what it has
    /// begun.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn stop(&self, memory: &GuestMemory) -> Result<[u16; 2], VhostError> {
        self.detach();
        self.collect_writes(memory);
        let mut next = [0; 2];
        for (number, next) in (0u32..).zip(&mut next) {
            let mut state = [number, 0u32];
            // SAFETY: VHOST_GET_VRING_BASE reads and writes a struct vhost_vring_state of two u32, in
            // `state`.
            let got = unsafe { libc::ioctl(self.fd.as_raw_fd(), VHOST_GET_VRING_BASE, state.as_mut_ptr()) };
            answer(got).map_err(|source| VhostError::Refused { step: "VHOST_GET_VRING_BASE", source })?;
            let [_, base] = state;
            *next = u16::try_from(base & 0xFFFF).unwrap_or(0);
        }
        Ok(next)
    }

    fn set<T>(&self, step: &'static str, call: libc::Ioctl, argument: &T) -> Result<(), VhostError> {
        self.set_slice(step, call, std::slice::from_ref(argument))
    }

    fn set_slice<T>(&self, step: &'static str, call: libc::Ioctl, argument: &[T]) -> Result<(), VhostError> {
        // SAFETY: the callers pass the argument that the number of the call stands for. The kernel only reads
        // it.
        let done = unsafe { libc::ioctl(self.fd.as_raw_fd(), call, argument.as_ptr()) };
        answer(done).map_err(|source| VhostError::Refused { step, source })
    }
}

/// `struct vhost_memory`: the number of regions, then for each region its guest address, its length, its
/// address in this process and a reserved field.
fn memory_table(memory: &GuestMemory) -> Vec<u64> {
    let mut table = vec![memory.num_regions() as u64];
    for region in memory.iter() {
        let ours = region.as_ptr().expose_provenance() as u64;
        table.extend([region.start_addr().0, region.len(), ours, 0]);
    }
    table
}

/// `struct vhost_vring_file`.
fn file(number: u32, fd: RawFd) -> [u32; 2] {
    [number, fd.cast_unsigned()]
}

fn answer(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
