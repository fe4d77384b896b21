//! The host's side of a pair of queues, and what has passed it.

use super::tap::Tap;
use crate::stats::Histogram;

/// Frames in one direction before other devices get their turn.
pub(super) const FRAMES_PER_TURN: usize = 64;

/// The host's side.
pub(super) struct Host {
    pub(super) tap: Tap,
    /// The interface was removed.
    pub(super) gone: bool,
    /// For frames that cannot be received directly into guest memory. Allocated for the first of them.
    pub(super) frame: Vec<u8>,
    pub(super) counts: Counts,
}

/// Frames and bytes without headers.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) received: u64,
    pub(super) received_bytes: u64,
    pub(super) received_dropped: u64,
    pub(super) received_copied: u64,
    pub(super) sent: u64,
    pub(super) sent_bytes: u64,
    pub(super) sent_dropped: u64,
    /// Interrupts for either direction.
    pub(super) interrupts: u64,
    pub(super) turns: u64,
    /// Frames to the guest in one turn.
    pub(super) batches: Histogram,
}

impl Counts {
    /// Counts a turn that passed `frames` frames to the guest.
    pub(super) fn batch(&mut self, frames: u64) {
        self.turns += 1;
        if frames > 0 {
            self.batches.record(frames);
        }
    }
}

impl Host {
    pub(super) fn new(tap: Tap) -> Self {
        Self { tap, gone: false, frame: Vec::new(), counts: Counts::default() }
    }
}
