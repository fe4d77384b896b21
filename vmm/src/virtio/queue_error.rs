//! What a driver can do wrong with a queue.

use vm_memory::GuestMemoryError;

/// Largest possible queue size (virtio 1.3 section 2.7).
pub const QUEUE_SIZE_MAX: u16 = 32768;

/// Why a queue cannot be used, or cannot be used any longer.
#[derive(Debug, thiserror::Error)]
pub enum QueueError {
    /// Not a power of two from 1 to [`QUEUE_SIZE_MAX`].
    #[error("queue size {0} is not a power of two from 1 to {QUEUE_SIZE_MAX}")]
    Size(u16),
    /// An area does not have the alignment of virtio 1.3 section 2.7.
    #[error("{area} at {address:#x} is not aligned to {alignment} bytes")]
    Misaligned {
        /// Which area.
        area: &'static str,
        /// Its guest address.
        address: u64,
        /// The alignment it needs, in bytes.
        alignment: u64,
    },
    /// An area is not entirely in guest memory.
    #[error("{area} of {length} bytes at {address:#x} is not inside guest memory")]
    AreaOutside {
        /// Which area.
        area: &'static str,
        /// Its guest address.
        address: u64,
        /// Its length in bytes.
        length: u64,
    },
    /// The available index moved further than the queue has entries.
    #[error("available index jumped from {from} to {to} in a queue of {size}")]
    AvailableJump {
        /// Next entry the device expected.
        from: u16,
        /// Index the driver wrote.
        to: u16,
        /// Queue size.
        size: u16,
    },
    /// A descriptor index is outside its table.
    #[error("descriptor index {index} is outside a table of {size}")]
    Index {
        /// The index.
        index: u16,
        /// Entries of the table.
        size: u16,
    },
    /// The driver offered a chain that the device still has.
    #[error("head {0} was offered again while it is in flight")]
    InFlight(u16),
    /// More buffers than the limit, which is also how a loop ends.
    #[error("chain at head {head} has a loop or more than {limit} descriptors")]
    TooLong {
        /// Its head.
        head: u16,
        /// The limit.
        limit: usize,
    },
    /// Buffers of 4 GiB or more in total. A used entry can only report less (virtio 1.3 section 2.7.5.2).
    #[error("chain at head {0} has 4 GiB or more")]
    TooLarge(u16),
    /// An indirect table that is empty, too long, not a multiple of a descriptor, nested in another one, or
    /// followed by another descriptor.
    #[error("chain at head {head} has an indirect table of {length} bytes with flags {flags:#x}")]
    Indirect {
        /// Head of the chain.
        head: u16,
        /// Length field.
        length: u32,
        /// Flags field.
        flags: u16,
    },
    /// A buffer for the device to read comes after one to write (virtio 1.3 section 2.7.4.2).
    #[error("chain at head {0} has a readable buffer after a writable one")]
    Order(u16),
    /// A buffer is not entirely in guest memory.
    #[error("buffer of {length} bytes at {address:#x} is not inside guest memory")]
    BufferOutside {
        /// Guest address.
        address: u64,
        /// Length in bytes.
        length: u32,
    },
    /// The rings are no longer in guest memory.
    #[error("cannot access the rings")]
    Ring(#[source] GuestMemoryError),
}
