//! What the copy of a disk still lacks while a guest writes to that disk. Pure.

use std::collections::BTreeMap;
use std::ops::Range;

use blixard_vmm_api::snapshot::DISK_PIECE;

/// Most bytes that are copied at once. They have at most 512 extents, which take about 20 ms to share.
const STEP: u64 = u32::BITS as u64 * DISK_PIECE;

/// The steps of a disk are read once, from first to last. Pieces that are written afterwards are *stale*.
#[derive(Debug, Default)]
pub struct Backlog {
    size_bytes: u64,
    /// For each step, whether the copy needs it.
    wanted: Vec<bool>,
    /// The first step that was not read.
    unread: usize,
    /// For each step with stale pieces, one bit for each of them.
    stale: BTreeMap<usize, u32>,
    stale_pieces: u64,
    /// The step that was copied again last. Busy pieces at the beginning must not take all the time.
    turn: usize,
}

fn step_of(offset: u64) -> usize {
    usize::try_from(offset / STEP).unwrap_or(usize::MAX)
}

/// The bits from `first` to before `end`.
fn bits(first: u64, end: u64) -> u32 {
    u32::try_from((1_u64 << end) - (1_u64 << first)).unwrap_or(u32::MAX)
}

impl Backlog {
    /// Follows a disk that has grown to this size. Its new steps are wanted or not.
    pub fn grow(&mut self, size_bytes: u64, is_wanted: bool) {
        self.size_bytes = self.size_bytes.max(size_bytes);
        self.wanted.resize(step_of(self.size_bytes.next_multiple_of(STEP)), is_wanted);
    }

    fn bytes_of(&self, step: usize) -> Range<u64> {
        step as u64 * STEP..self.size_bytes.min((step as u64 + 1) * STEP)
    }

    fn steps_of(&self, bytes: &Range<u64>) -> Range<usize> {
        step_of(bytes.start)..step_of(bytes.end.min(self.size_bytes).next_multiple_of(STEP))
    }

    /// Notes that the copy needs the steps with these bytes.
    pub fn want(&mut self, bytes: Range<u64>) {
        for step in self.steps_of(&bytes) {
            if self.wanted.get_mut(step).is_some_and(|wanted| !std::mem::replace(wanted, true)) {
                self.note_written(self.bytes_of(step));
            }
        }
    }

    /// Notes that the guest has written these bytes.
    pub fn note_written(&mut self, bytes: Range<u64>) {
        let steps = self.steps_of(&bytes);
        for step in steps.start..steps.end.min(self.unread) {
            let Range { start, end } = self.bytes_of(step);
            let first = bytes.start.saturating_sub(start) / DISK_PIECE;
            let behind = (bytes.end.min(end) - start).div_ceil(DISK_PIECE);
            if first < behind && self.wanted.get(step) == Some(&true) {
                let (stale, written) = (self.stale.entry(step).or_default(), bits(first, behind));
                self.stale_pieces += u64::from((written & !*stale).count_ones());
                *stale |= written;
            }
        }
    }

    /// The number of stale pieces.
    pub fn stale_pieces(&self) -> u64 {
        self.stale_pieces
    }

    /// Whether steps may be left that were not read.
    pub fn has_unread(&self) -> bool {
        self.unread < self.wanted.len()
    }

    /// The wanted steps that were not read.
    pub fn unread(&self) -> impl Iterator<Item = Range<u64>> {
        let steps = self.wanted.iter().enumerate().skip(self.unread);
        steps.filter(|(_, wanted)| **wanted).map(|(step, _)| self.bytes_of(step))
    }

    /// Takes the first of them, which the caller must copy now.
    pub fn take_unread(&mut self) -> Option<Range<u64>> {
        let bytes = self.unread().next();
        self.unread = bytes.as_ref().map_or(self.wanted.len(), |bytes| step_of(bytes.start) + 1);
        bytes
    }

    /// Counts the steps before this offset as read, because they are a hole now.
    pub fn skip_to(&mut self, offset: u64) {
        let step = if offset < self.size_bytes { step_of(offset) } else { self.wanted.len() };
        self.unread = self.unread.max(step);
    }

    /// Takes adjacent stale pieces of one step, which the caller must copy now.
    pub fn take_stale(&mut self) -> Option<Range<u64>> {
        let (&step, &stale) =
            self.stale.range(self.turn..).next().or_else(|| self.stale.first_key_value())?;
        let first = u64::from(stale.trailing_zeros());
        let behind = first + u64::from((stale >> first).trailing_ones());
        match stale & !bits(first, behind) {
            0 => self.stale.remove(&step),
            rest => self.stale.insert(step, rest),
        };
        (self.turn, self.stale_pieces) = (step, self.stale_pieces - (behind - first));
        let Range { start, end } = self.bytes_of(step);
        Some(start + first * DISK_PIECE..end.min(start + behind * DISK_PIECE))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PIECES: u64 = 5 * 32 + 7;

    fn pieces(bytes: Range<u64>) -> Range<usize> {
        let number = |at: u64| usize::try_from(at.div_ceil(DISK_PIECE)).unwrap();
        number(bytes.start)..number(bytes.end)
    }

    proptest! {
        #[test]
        fn all_wanted_pieces_are_equal_when_nothing_is_left(
            events in proptest::collection::vec((0..5_u8, 0..PIECES, 1..70_u64), 0..40),
        ) {
            let (mut backlog, mut disk) = (Backlog::default(), vec![0; pieces(0..PIECES * DISK_PIECE).len()]);
            let (mut copy, mut wanted) = (disk.clone(), vec![false; disk.len()]);
            backlog.grow(PIECES * DISK_PIECE - 512, false);
            for (time, (kind, first, count)) in (1..).zip(events) {
                let bytes = first * DISK_PIECE..PIECES.min(first + count) * DISK_PIECE;
                let taken = match kind {
                    0 => backlog.take_unread(),
                    1 => backlog.take_stale(),
                    2 => {
                        wanted[pieces(bytes.clone())].fill(true);
                        backlog.want(bytes);
                        None
                    }
                    _ => {
                        disk[pieces(bytes.clone())].fill(time);
                        backlog.note_written(bytes);
                        None
                    }
                };
                taken.map_or(0..0, pieces).for_each(|piece| copy[piece] = disk[piece]);
            }
            while let Some(bytes) = backlog.take_unread().or_else(|| backlog.take_stale()) {
                prop_assert!(bytes.end - bytes.start <= STEP && bytes.end < PIECES * DISK_PIECE);
                pieces(bytes).for_each(|piece| copy[piece] = disk[piece]);
            }
            prop_assert!(backlog.stale_pieces() == 0 && !backlog.has_unread());
            prop_assert!((0..disk.len()).all(|piece| !wanted[piece] || copy[piece] == disk[piece]));
        }
    }
}
