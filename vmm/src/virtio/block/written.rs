//! The pieces of a disk that were written while a client copies it.

use blixard_vmm_api::snapshot::DISK_PIECE;

use crate::memory::pages::{Extent, Pages};

/// Most runs of written pieces in one reply, so that its text fits into a message of the control socket.
const RUNS_MAX: usize = 2000;

/// The pieces of the disk that were written, recorded while a client copies the disk. A piece is recorded
/// after its write, so that a client that read it during the write copies it again.
#[derive(Default)]
pub(super) struct Written(Option<Pages>);

impl Written {
    pub fn add(&mut self, offset: u64, length: u64) {
        if let (Some(pieces), true) = (&mut self.0, length > 0) {
            let number = |at: u64| u32::try_from(at / DISK_PIECE).unwrap_or(u32::MAX);
            let (first, last) = (number(offset), number(offset.saturating_add(length - 1)));
            pieces.add((first, (last - first).saturating_add(1)));
        }
    }

    /// Marks the whole disk as written, because we cannot tell which pieces changed.
    pub fn add_all(&mut self, size: u64) {
        if let Some(pieces) = &mut self.0 {
            *pieces = Pages::new(size.div_ceil(DISK_PIECE));
            self.add(0, size);
        }
    }

    /// Whether the recording has begun, and has no pieces.
    pub fn has_recorded_nothing(&self) -> bool {
        self.0.as_ref().is_some_and(|pieces| pieces.runs().next().is_none())
    }

    /// Takes the pieces recorded so far on a disk of this size. The first call starts the recording.
    pub fn take(&mut self, size: u64) -> Vec<Extent> {
        self.0.get_or_insert_with(|| Pages::new(size.div_ceil(DISK_PIECE))).take_extents(RUNS_MAX)
    }
}
