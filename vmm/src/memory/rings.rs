//! Rings in which KVM records the pages that vCPUs write: one entry per written page, where the map of
//! `KVM_GET_DIRTY_LOG` has a bit for every page. So the cost of reading depends on what was written, not on
//! the size of memory.
//!
//! ```text
//!   free ── a vCPU writes a page ──► dirty ── collect(): marked in the map of its region ──► taken
//!    ▲                                                                                        │
//!    └──────────────────── KVM_RESET_DIRTY_RINGS: the next write is noted again ──────────────┘
//! ```
//!
//! KVM's documentation, section 8.29 (`KVM_CAP_DIRTY_LOG_RING`). Each vCPU has its ring. When a ring is full,
//! its vCPU stops with `KVM_EXIT_DIRTY_RING_FULL`, and the vCPU's thread collects the entries. The I/O thread
//! also collects them before it reads the maps.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use kvm_bindings::{KVM_CAP_DIRTY_LOG_RING, KVM_DIRTY_LOG_PAGE_OFFSET, kvm_enable_cap};
use kvm_ioctls::{Cap, VcpuFd, VmFd};
use vm_memory::bitmap::Bitmap;
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use super::dirty::PAGE;
use crate::ioctl;
use crate::virtio::device::GuestMemory;

/// Entries of a ring, a power of two. KVM stops a vCPU some hundred entries before the last one.
const ENTRIES: usize = 4096;
const BYTES: usize = ENTRIES * size_of::<Entry>();
/// `KVM_DIRTY_GFN_F_DIRTY`, `KVM_DIRTY_GFN_F_RESET`.
const DIRTY: u32 = 1;
const TAKEN: u32 = 2;
const KVM_RESET_DIRTY_RINGS: u32 = 0xAEC7;

/// Why rings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RingsError {
    /// The host does not support them.
    #[error("memory.write_rings: the KVM of this host has no rings for written pages")]
    Unsupported,
    /// KVM refuses.
    #[error("rings for written pages: {call}")]
    Call {
        /// The call.
        call: &'static str,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

fn failed(call: &'static str) -> RingsError {
    RingsError::Call { call, source: io::Error::last_os_error() }
}

/// `struct kvm_dirty_gfn`.
#[repr(C)]
struct Entry {
    flags: AtomicU32,
    slot: AtomicU32,
    page: AtomicU64,
}

struct Ring {
    entries: &'static [Entry],
    next: usize,
}

impl Ring {
    /// Takes all new entries, in KVM's order. Returns their number.
    fn take(&mut self, on_page: &dyn Fn(u32, u64)) -> usize {
        let mut count = 0;
        while let Some(entry) = self.entries.get(self.next).filter(|_| count < self.entries.len()) {
            if entry.flags.load(Ordering::Acquire) != DIRTY {
                break;
            }
            on_page(entry.slot.load(Ordering::Relaxed), entry.page.load(Ordering::Relaxed));
            entry.flags.store(TAKEN, Ordering::Release);
            self.next = (self.next + 1) % self.entries.len();
            count += 1;
        }
        count
    }
}

/// What the VM and its vCPU threads do with the rings. They call it through this trait, so a program that
/// never creates rings does not contain their code (see [`extras`](crate::extras)).
pub trait WriteRings: Send + Sync {
    /// Maps the ring of a new vCPU.
    ///
    /// # Errors
    /// It cannot be mapped.
    fn add(&self, vcpu: &VcpuFd) -> Result<(), RingsError>;

    /// Marks all recorded pages in the maps of their regions, and lets KVM record the next writes to them.
    ///
    /// # Errors
    /// KVM refuses.
    fn collect(&self) -> Result<(), RingsError>;
}

/// The rings of a VM.
pub struct Rings {
    vm: Arc<VmFd>,
    memory: GuestMemory,
    rings: Mutex<Vec<Ring>>,
}

impl Rings {
    /// Makes KVM create a ring with each vCPU from now on. Slot 0 is the first region of `memory`, and so on.
    ///
    /// # Errors
    /// KVM does not support rings.
    pub fn new(vm: Arc<VmFd>, memory: &GuestMemory) -> Result<Self, RingsError> {
        if usize::try_from(vm.check_extension_int(Cap::DirtyLogRing)).unwrap_or(0) < BYTES {
            return Err(RingsError::Unsupported);
        }
        let size = u64::try_from(BYTES).unwrap_or(0);
        let rings =
            kvm_enable_cap { cap: KVM_CAP_DIRTY_LOG_RING, args: [size, 0, 0, 0], ..Default::default() };
        vm.enable_cap(&rings).map_err(|_| failed("enable KVM_CAP_DIRTY_LOG_RING"))?;
        Ok(Self { vm, memory: memory.clone(), rings: Mutex::default() })
    }

    fn mark(&self, slot: u32, page: u64) {
        let region = usize::try_from(slot).ok().and_then(|slot| self.memory.iter().nth(slot));
        let start = usize::try_from(page).ok().and_then(|page| page.checked_mul(PAGE));
        if let (Some(region), Some(start)) = (region, start) {
            region.bitmap().mark_dirty(start, PAGE);
        }
    }
}

impl WriteRings for Rings {
    fn add(&self, vcpu: &VcpuFd) -> Result<(), RingsError> {
        let offset = libc::off_t::from(KVM_DIRTY_LOG_PAGE_OFFSET) * 4096;
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping at a place of the kernel's choice touches nothing that exists.
        let start = unsafe {
            libc::mmap(std::ptr::null_mut(), BYTES, protection, libc::MAP_SHARED, vcpu.as_raw_fd(), offset)
        };
        if start == libc::MAP_FAILED {
            return Err(failed("map the ring of a vCPU"));
        }
        // SAFETY: the mapping has the size of the slice, is aligned to pages and stays until the process
        // ends. Its entries are as KVM documents them; KVM and this process change them only atomically.
        let entries: &'static [Entry] = unsafe { std::slice::from_raw_parts(start.cast(), ENTRIES) };
        ignore_poison(self.rings.lock()).push(Ring { entries, next: 0 });
        Ok(())
    }

    fn collect(&self) -> Result<(), RingsError> {
        let mut rings = ignore_poison(self.rings.lock());
        let count: usize = rings.iter_mut().map(|ring| ring.take(&|slot, page| self.mark(slot, page))).sum();
        if count == 0 {
            return Ok(());
        }
        // SAFETY: the call has no argument, and the descriptor is a VM's.
        let reset = unsafe { libc::ioctl(self.vm.as_raw_fd(), ioctl::number(KVM_RESET_DIRTY_RINGS), 0) };
        if reset < 0 {
            return Err(failed("KVM_RESET_DIRTY_RINGS"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// KVM's side of a ring.
    struct Writer {
        entries: &'static [Entry],
        next: usize,
    }

    impl Writer {
        fn note(&mut self, slot: u32, page: u64) {
            let entry = &self.entries[self.next % self.entries.len()];
            assert_eq!(entry.flags.load(Ordering::Acquire), 0, "the ring is not full");
            entry.slot.store(slot, Ordering::Relaxed);
            entry.page.store(page, Ordering::Relaxed);
            entry.flags.store(DIRTY, Ordering::Release);
            self.next += 1;
        }

        fn reset(&self) {
            let taken = self.entries.iter().filter(|entry| entry.flags.load(Ordering::Acquire) == TAKEN);
            taken.for_each(|entry| entry.flags.store(0, Ordering::Release));
        }
    }

    #[test]
    fn each_dirty_page_is_read_once_and_in_order_even_when_the_ring_wraps() {
        let entries = (0..8).map(|_| Entry {
            flags: AtomicU32::new(0),
            slot: AtomicU32::new(0),
            page: AtomicU64::new(0),
        });
        let entries: &'static [Entry] = Box::leak(entries.collect());
        let (mut kvm, mut ring) = (Writer { entries, next: 0 }, Ring { entries, next: 0 });
        let seen = RefCell::new(vec![]);
        let take = |ring: &mut Ring| ring.take(&|slot, page| seen.borrow_mut().push((slot, page)));
        assert_eq!(take(&mut ring), 0);
        let mut written = vec![];
        for count in [3, 8, 1, 0, 7, 8] {
            for _ in 0..count {
                let page = (u32::try_from(written.len() % 2).unwrap(), written.len() as u64 * 5);
                kvm.note(page.0, page.1);
                written.push(page);
            }
            assert_eq!(take(&mut ring), count);
            assert_eq!(take(&mut ring), 0, "nothing is taken twice before KVM has reset it");
            kvm.reset();
        }
        assert_eq!(*seen.borrow(), written);
    }
}
