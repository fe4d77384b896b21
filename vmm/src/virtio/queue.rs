//! The device's side of a split virtqueue (virtio 1.3 section 2.7): takes chains, gives them back used, and
//! suppresses notifications.
//!
//! The guest writes the rings and may change them while they are read. So each field is read once into a
//! local value, each walk over descriptors is bounded, and a head that is in flight is refused until it was
//! given back. The first violation is an error. The device then asks for a reset and no longer touches the
//! queue.
//!
//! ```text
//!   driver                         device
//!   avail.idx += n  ──── pop() ──► Chain (owned, in flight)
//!                                    │ add_used(chain, written)   staged
//!   used.idx  += n  ◄── publish() ───┘ one index update for all staged entries
//! ```

use std::num::Wrapping;
use std::sync::atomic::{Ordering, fence};

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use super::chain::{Chain, Segment};
use super::clock::now;
use super::device::GuestMemory;
use super::queue_error::{QUEUE_SIZE_MAX, QueueError};

/// Most buffers of one chain: what one vectored system call takes (`IOV_MAX` of Linux). The queue size is no
/// limit, because Linux drivers may exceed it with an indirect table.
pub const CHAIN_BUFFERS_MAX: usize = 1024;

const DESCRIPTOR_SIZE: u64 = 16;
const DESC_F_NEXT: u16 = 1;
const DESC_F_WRITE: u16 = 2;
const DESC_F_INDIRECT: u16 = 4;
const AVAIL_F_NO_INTERRUPT: u16 = 1;
/// Most lists of segments kept for reuse, so that a steady load allocates nothing.
const SPARE_MAX: usize = 64;

#[derive(Clone, Copy)]
struct Descriptor {
    address: u64,
    length: u32,
    flags: u16,
    next: u16,
}

impl Descriptor {
    fn read(memory: &GuestMemory, table: GuestAddress, index: u16) -> Result<Self, QueueError> {
        // The tables were checked to lie in guest memory, so the sum does not wrap.
        let at = GuestAddress(table.0.wrapping_add(DESCRIPTOR_SIZE * u64::from(index)));
        let bytes: [u8; 16] = memory.read_obj(at).map_err(QueueError::Ring)?;
        let whole = u128::from_le_bytes(bytes);
        Ok(Self {
            address: low64(whole),
            length: low32(whole >> 64),
            flags: low16(whole >> 96),
            next: low16(whole >> 112),
        })
    }

    fn is(self, flag: u16) -> bool {
        self.flags & flag != 0
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the upper bits are cut off on purpose")]
fn low64(value: u128) -> u64 {
    value as u64
}

#[expect(clippy::cast_possible_truncation, reason = "the upper bits are cut off on purpose")]
fn low32(value: u128) -> u32 {
    value as u32
}

#[expect(clippy::cast_possible_truncation, reason = "the upper bits are cut off on purpose")]
fn low16(value: u128) -> u16 {
    value as u16
}

/// One virtqueue as its device sees it. Its addresses and its size never change.
pub struct Queue {
    index: u16,
    size: u16,
    descriptors: GuestAddress,
    available: GuestAddress,
    used: GuestAddress,
    event_idx: bool,
    memory: GuestMemory,
    /// Next entry of the available ring to take.
    next_available: Wrapping<u16>,
    /// The driver's index as last read.
    seen_available: Wrapping<u16>,
    /// Next entry of the used ring to write.
    next_used: Wrapping<u16>,
    /// The used index that the driver can see.
    published_used: Wrapping<u16>,
    in_flight: Vec<bool>,
    in_flight_count: u16,
    spare: Vec<Vec<Segment>>,
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue")
            .field("index", &self.index)
            .field("size", &self.size)
            .field("next_available", &self.next_available)
            .field("next_used", &self.next_used)
            .field("in_flight", &self.in_flight_count)
            .finish_non_exhaustive()
    }
}

impl Queue {
    /// Creates queue `index` with `size` entries, whose three areas lie at these guest addresses. `event_idx`
    /// says whether `VIRTIO_F_EVENT_IDX` was negotiated.
    ///
    /// # Errors
    /// The size is invalid, or an area is misaligned or not inside guest memory.
    pub fn new(
        index: u16,
        size: u16,
        descriptors: u64,
        available: u64,
        used: u64,
        event_idx: bool,
        memory: &GuestMemory,
    ) -> Result<Self, QueueError> {
        if !size.is_power_of_two() || size > QUEUE_SIZE_MAX {
            return Err(QueueError::Size(size));
        }
        let entries = u64::from(size);
        for (area, address, alignment, length) in [
            ("descriptor table", descriptors, 16, DESCRIPTOR_SIZE * entries),
            ("available ring", available, 2, 6 + 2 * entries),
            ("used ring", used, 4, 6 + 8 * entries),
        ] {
            if !address.is_multiple_of(alignment) {
                return Err(QueueError::Misaligned { area, address, alignment });
            }
            let inside = usize::try_from(length).is_ok_and(|n| memory.check_range(GuestAddress(address), n));
            if !inside {
                return Err(QueueError::AreaOutside { area, address, length });
            }
        }
        Ok(Self {
            index,
            size,
            descriptors: GuestAddress(descriptors),
            available: GuestAddress(available),
            used: GuestAddress(used),
            event_idx,
            memory: memory.clone(),
            next_available: Wrapping(0),
            seen_available: Wrapping(0),
            next_used: Wrapping(0),
            published_used: Wrapping(0),
            in_flight: vec![false; usize::from(size)],
            in_flight_count: 0,
            spare: Vec::new(),
        })
    }

    /// A queue that the driver did not enable: it never has a chain.
    pub fn disabled(index: u16) -> Self {
        Self {
            index,
            size: 0,
            descriptors: GuestAddress(0),
            available: GuestAddress(0),
            used: GuestAddress(0),
            event_idx: false,
            memory: GuestMemory::default(),
            next_available: Wrapping(0),
            seen_available: Wrapping(0),
            next_used: Wrapping(0),
            published_used: Wrapping(0),
            in_flight: Vec::new(),
            in_flight_count: 0,
            spare: Vec::new(),
        }
    }

    /// Continues a queue whose used index was `used` when it was at rest, for example in a snapshot. All
    /// chains before that index were given back. Chains that were taken after it are taken again.
    pub fn continue_at(&mut self, used: u16) {
        let used = Wrapping(used);
        self.next_available = used;
        self.seen_available = used;
        self.next_used = used;
        self.published_used = used;
    }

    /// Whether the driver enabled this queue.
    pub fn is_enabled(&self) -> bool {
        self.size != 0
    }

    /// Number of this queue in its device.
    pub fn index(&self) -> u16 {
        self.index
    }

    /// Number of entries; 0 when not enabled.
    pub fn size(&self) -> u16 {
        self.size
    }

    /// Guest address and length in bytes of descriptor table, available ring and used ring, for a kernel that
    /// serves the queue.
    pub fn areas(&self) -> [(u64, usize); 3] {
        let entries = usize::from(self.size);
        [
            (self.descriptors.0, 16 * entries),
            (self.available.0, 6 + 2 * entries),
            (self.used.0, 6 + 8 * entries),
        ]
    }

    /// Position in the available ring of the chain that is taken next.
    pub fn next_available(&self) -> u16 {
        self.next_available.0
    }

    /// Chains that were taken and not yet given back.
    #[cfg(test)]
    pub fn in_flight(&self) -> u16 {
        self.in_flight_count
    }

    /// Takes the next chain that the driver made available, if there is one.
    ///
    /// # Errors
    /// The driver has broken a rule of the ring.
    pub fn pop(&mut self) -> Result<Option<Chain>, QueueError> {
        if !self.has_available()? {
            return Ok(None);
        }
        let slot = self.next_available.0 & (self.size - 1);
        let at = self.ring_address(self.available, 4 + 2 * u64::from(slot));
        // The acquire load of the index in has_available() orders this read, and those of the descriptors,
        // after it.
        let head = u16::from_le(self.memory.load(at, Ordering::Relaxed).map_err(QueueError::Ring)?);
        match self.in_flight.get(usize::from(head)) {
            None => return Err(QueueError::Index { index: head, size: self.size }),
            Some(true) => return Err(QueueError::InFlight(head)),
            Some(false) => {}
        }
        let segments = self.spare.pop().unwrap_or_default();
        let chain = self.walk(Chain::new(head, segments))?;
        if let Some(flag) = self.in_flight.get_mut(usize::from(head)) {
            *flag = true;
        }
        self.in_flight_count += 1;
        self.next_available += 1;
        Ok(Some(chain))
    }

    /// Whether the driver made more chains available than were taken.
    ///
    /// # Errors
    /// The driver's index is impossible.
    pub fn has_available(&mut self) -> Result<bool, QueueError> {
        if !self.is_enabled() {
            return Ok(false);
        }
        if self.next_available != self.seen_available {
            return Ok(true);
        }
        let at = self.ring_address(self.available, 2);
        let index =
            Wrapping(u16::from_le(self.memory.load(at, Ordering::Acquire).map_err(QueueError::Ring)?));
        if (index - self.next_available).0 > self.size {
            return Err(QueueError::AvailableJump {
                from: self.next_available.0,
                to: index.0,
                size: self.size,
            });
        }
        self.seen_available = index;
        Ok(index != self.next_available)
    }

    /// Polls for a chain for at most this many nanoseconds. Returns whether one is available.
    ///
    /// # Errors
    /// The driver's index is impossible.
    pub fn poll(&mut self, nanoseconds: u64) -> Result<bool, QueueError> {
        let end = now().saturating_add(nanoseconds);
        while !self.has_available()? {
            if now() >= end {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether chains were given back that the driver cannot see yet.
    pub fn has_unpublished(&self) -> bool {
        self.published_used != self.next_used
    }

    fn walk(&self, mut chain: Chain) -> Result<Chain, QueueError> {
        let head = chain.head();
        let direct_max = usize::from(self.size).min(CHAIN_BUFFERS_MAX);
        let mut descriptor = Descriptor::read(&self.memory, self.descriptors, head)?;
        let mut direct = 1;
        while !descriptor.is(DESC_F_INDIRECT) {
            self.add_buffer(&mut chain, descriptor)?;
            if !descriptor.is(DESC_F_NEXT) {
                return Ok(chain);
            }
            direct += 1;
            if direct > direct_max {
                return Err(QueueError::TooLong { head, limit: direct_max });
            }
            if descriptor.next >= self.size {
                return Err(QueueError::Index { index: descriptor.next, size: self.size });
            }
            descriptor = Descriptor::read(&self.memory, self.descriptors, descriptor.next)?;
        }
        self.walk_indirect(chain, descriptor)
    }

    fn walk_indirect(&self, mut chain: Chain, table: Descriptor) -> Result<Chain, QueueError> {
        let head = chain.head();
        let bad = |d: Descriptor| QueueError::Indirect { head, length: d.length, flags: d.flags };
        let bytes = u64::from(table.length);
        let entries = bytes / DESCRIPTOR_SIZE;
        let size = u16::try_from(entries).map_err(|_| bad(table))?;
        let whole = size != 0 && bytes.is_multiple_of(DESCRIPTOR_SIZE) && !table.is(DESC_F_NEXT);
        if !whole || usize::from(size) > CHAIN_BUFFERS_MAX {
            return Err(bad(table));
        }
        let address = GuestAddress(table.address);
        if !self.memory.check_range(address, table.length as usize) {
            return Err(QueueError::BufferOutside { address: table.address, length: table.length });
        }
        let mut index = 0;
        for _ in 0..size {
            let descriptor = Descriptor::read(&self.memory, address, index)?;
            if descriptor.is(DESC_F_INDIRECT) {
                return Err(bad(descriptor));
            }
            self.add_buffer(&mut chain, descriptor)?;
            if !descriptor.is(DESC_F_NEXT) {
                return Ok(chain);
            }
            index = descriptor.next;
            if index >= size {
                return Err(QueueError::Index { index, size });
            }
        }
        Err(QueueError::TooLong { head, limit: usize::from(size) })
    }

    fn add_buffer(&self, chain: &mut Chain, descriptor: Descriptor) -> Result<(), QueueError> {
        let Descriptor { address, length, .. } = descriptor;
        if length == 0 {
            return Ok(());
        }
        let outside = QueueError::BufferOutside { address, length };
        let mut at = address;
        // A buffer over the border of two regions becomes one segment in each, so that each segment is
        // contiguous in our memory too.
        for slice in self.memory.get_slices(GuestAddress(address), length as usize) {
            let Ok(piece) = slice.map(|s| u32::try_from(s.len()).unwrap_or(length)) else {
                return Err(outside);
            };
            let segment = Segment { address: GuestAddress(at), length: piece };
            chain.push(segment, descriptor.is(DESC_F_WRITE), CHAIN_BUFFERS_MAX)?;
            at = at.wrapping_add(u64::from(piece));
        }
        Ok(())
    }

    /// Gives `chain` back with `written` bytes filled in. The driver sees it after [`Self::publish`]. A
    /// disabled queue drops the chain, as happens to those in flight when the device fails.
    ///
    /// # Errors
    /// The ring is no longer in guest memory.
    pub fn add_used(&mut self, chain: Chain, written: u32) -> Result<(), QueueError> {
        if !self.is_enabled() {
            return Ok(());
        }
        let slot = self.next_used.0 & (self.size - 1);
        let at = self.ring_address(self.used, 4 + 8 * u64::from(slot));
        let entry = u64::from(chain.head()) | u64::from(written) << 32;
        self.memory.write_obj(entry.to_le_bytes(), at).map_err(QueueError::Ring)?;
        if let Some(flag) = self.in_flight.get_mut(usize::from(chain.head())) {
            *flag = false;
        }
        self.in_flight_count = self.in_flight_count.saturating_sub(1);
        self.next_used += 1;
        if self.spare.len() < SPARE_MAX {
            self.spare.push(chain.into_segments());
        }
        Ok(())
    }

    /// Shows the driver all chains given back so far, with one index update. Returns whether it wants an
    /// interrupt for them.
    ///
    /// # Errors
    /// The ring is no longer in guest memory.
    #[must_use = "true means that the driver waits for an interrupt"]
    pub fn publish(&mut self) -> Result<bool, QueueError> {
        let (old, new) = (self.published_used, self.next_used);
        if old == new {
            return Ok(false);
        }
        let index_at = self.ring_address(self.used, 2);
        self.memory.store(new.0.to_le(), index_at, Ordering::Release).map_err(QueueError::Ring)?;
        self.published_used = new;
        // The driver writes used_event (or its flag) and then reads the used index; we do it the other way
        // round. A full barrier on both sides makes sure that at least one of us sees the other's write
        // (virtio 1.3 section 2.7.7).
        fence(Ordering::SeqCst);
        if !self.event_idx {
            let flags =
                self.memory.load::<u16>(self.available, Ordering::Relaxed).map_err(QueueError::Ring)?;
            return Ok(u16::from_le(flags) & AVAIL_F_NO_INTERRUPT == 0);
        }
        let at = self.ring_address(self.available, 4 + 2 * u64::from(self.size));
        let event =
            Wrapping(u16::from_le(self.memory.load(at, Ordering::Relaxed).map_err(QueueError::Ring)?));
        Ok(crosses(event, new, old))
    }

    /// Asks the driver to kick for the next chain. Returns whether a chain has arrived meanwhile: the driver
    /// may not kick for it, so the caller must look again before it sleeps.
    ///
    /// # Errors
    /// The ring is no longer in guest memory, or the driver's index is impossible.
    #[must_use = "true means that no kick may come for what is already there"]
    pub fn enable_kicks(&mut self) -> Result<bool, QueueError> {
        if !self.is_enabled() {
            return Ok(false);
        }
        let (at, value) = if self.event_idx {
            (self.ring_address(self.used, 4 + 8 * u64::from(self.size)), self.next_available.0)
        } else {
            (self.used, 0)
        };
        self.memory.store(value.to_le(), at, Ordering::Relaxed).map_err(QueueError::Ring)?;
        // As in publish(): our request must be visible before we look at the available index.
        fence(Ordering::SeqCst);
        self.has_available()
    }

    fn ring_address(&self, base: GuestAddress, offset: u64) -> GuestAddress {
        // The areas were checked to lie in guest memory, so the sum does not wrap.
        GuestAddress(base.0.wrapping_add(offset))
    }
}

/// Whether moving an index from `old` to `new` passes `event` (`vring_need_event` of virtio 1.3
/// section 2.7.7).
fn crosses(event: Wrapping<u16>, new: Wrapping<u16>, old: Wrapping<u16>) -> bool {
    (new - event - Wrapping(1)) < (new - old)
}
