//! The segments of a disk that the guest has changed since a client last took them, for backups.

use blixard_vmm_api::changes::{Changes, RUNS_MAX, SEGMENT_BYTES};

use crate::memory::pages::Pages;

/// The changed segments. A segment is recorded before its write begins, so that the record is complete
/// whenever the VM ends.
pub(super) struct Changed {
    segments: Pages,
    /// The token of the last request.
    token: u64,
}

impl Changed {
    /// No changes on a disk of this size.
    pub fn new(size: u64) -> Self {
        Self { segments: Pages::new(size.div_ceil(SEGMENT_BYTES)), token: 0 }
    }

    pub fn add(&mut self, offset: u64, length: u64) {
        if length > 0 {
            let number = |at: u64| u32::try_from(at / SEGMENT_BYTES).unwrap_or(u32::MAX);
            let (first, last) = (number(offset), number(offset.saturating_add(length - 1)));
            self.segments.add((first, (last - first).saturating_add(1)));
        }
    }

    /// Follows a change of the disk's size. The segments between both ends count as changed.
    pub fn resize(&mut self, old: u64, new: u64) {
        self.segments.grow(new.div_ceil(SEGMENT_BYTES));
        self.add(old.min(new), old.abs_diff(new));
    }

    /// Takes the first runs of segments.
    pub fn take(&mut self, token: u64) -> Changes {
        Changes {
            after: std::mem::replace(&mut self.token, token),
            runs: self.segments.take_extents(RUNS_MAX),
        }
    }

    /// All segments in at most `most` runs, which may include unchanged segments.
    pub fn rest(&self, most: usize) -> Changes {
        Changes { after: self.token, runs: self.segments.merged(most) }
    }
}
