//! What this crate needs from a disk or a file.

use std::io;

/// The unit in which writes are tracked. Offsets and lengths of disks are multiples of it.
pub const BLOCK: usize = 4096;
/// Most bytes that are read or written at once.
pub const PIECE: usize = 1 << 20;

/// A disk, or the file of a journal. Until [`Self::flush`], a power failure may undo any part of a change.
pub trait Disk: Send + Sync {
    /// Its size in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Fills `into`, or fails.
    fn read(&self, into: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all bytes. A file grows as needed.
    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes a range read as zeros.
    fn clear(&self, offset: u64, length: u64) -> io::Result<()>;
    /// Makes all changes durable.
    fn flush(&self) -> io::Result<()>;
    /// Shortens a file.
    fn truncate(&self, size: u64) -> io::Result<()>;
    /// The first offset at or after `from` that may have data.
    fn data_from(&self, from: u64) -> io::Result<Option<u64>>;
    /// How many bytes may still be stored beside it.
    fn room(&self) -> io::Result<u64>;
}

/// A range of one of the disks of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extent {
    /// The position of the disk in the list that both hosts have.
    pub disk: usize,
    /// Its first byte.
    pub offset: u64,
    /// Its length in bytes.
    pub length: u64,
}

impl Extent {
    /// Splits it into offsets and lengths of at most `most` bytes.
    pub(crate) fn pieces(self, most: usize) -> impl Iterator<Item = (u64, usize)> {
        let end = self.offset.saturating_add(self.length);
        let length = move |at: u64| usize::try_from(end - at).map_or(most, |rest| rest.min(most));
        (self.offset..end).step_by(most).map(move |at| (at, length(at)))
    }
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // The `memcmp` of musl compares single bytes.
    let (words, rest) = bytes.as_chunks::<16>();
    words.iter().all(|word| u128::from_ne_bytes(*word) == 0) && rest.iter().all(|byte| *byte == 0)
}

pub(crate) fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

/// The disk at a position that may come from another host.
pub(crate) fn nth<T>(disks: &[T], index: usize) -> io::Result<&T> {
    disks.get(index).ok_or_else(|| invalid(format!("there is no disk number {index}")))
}
