//! The `fcntl` locks of one guest on one file. Pure.

use serde::{Deserialize, Serialize};

/// The last byte of a lock that has no end.
pub const END: u64 = i64::MAX.cast_unsigned();

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// A process or an open file description of the guest. Requests do not show which.
    pub owner: u64,
    pub handle: u64,
    pub process: u32,
    pub first: u64,
    pub last: u64,
    pub is_exclusive: bool,
}

impl Lock {
    fn overlaps(&self, first: u64, last: u64) -> bool {
        self.first <= last && first <= self.last
    }
}

/// Ordered by the first byte. The locks of one owner do not overlap.
#[derive(Debug, Default)]
pub struct Ranges(Vec<Lock>);

impl Ranges {
    pub fn all(&self) -> &[Lock] {
        &self.0
    }

    /// The first lock of another owner that excludes this one.
    pub fn conflict(&self, wanted: &Lock) -> Option<Lock> {
        let excludes = |held: &Lock| held.owner != wanted.owner && (held.is_exclusive || wanted.is_exclusive);
        self.0.iter().copied().find(|held| excludes(held) && held.overlaps(wanted.first, wanted.last))
    }

    /// Replaces what the owner has in this range, and joins neighbours as Linux does.
    pub fn set(&mut self, mut lock: Lock) {
        self.clear(lock.owner, lock.first, lock.last);
        self.0.retain(|held| {
            let joins = (held.owner, held.is_exclusive) == (lock.owner, lock.is_exclusive)
                && held.overlaps(lock.first.saturating_sub(1), lock.last + 1);
            if joins {
                (lock.first, lock.last) = (lock.first.min(held.first), lock.last.max(held.last));
            }
            !joins
        });
        self.0.insert(self.0.partition_point(|held| held.first <= lock.first), lock);
    }

    pub fn clear(&mut self, owner: u64, first: u64, last: u64) {
        let cut: Vec<Lock> =
            self.0.extract_if(.., |held| held.owner == owner && held.overlaps(first, last)).collect();
        for held in cut {
            self.0.extend((held.first < first).then(|| Lock { last: first - 1, ..held }));
            self.0.extend((held.last > last).then(|| Lock { first: last + 1, ..held }));
        }
        self.0.sort_by_key(|held| held.first);
    }

    /// The parts of a range that no owner has locked.
    pub fn gaps(&self, first: u64, last: u64) -> Vec<(u64, u64)> {
        let (mut gaps, mut next) = (Vec::new(), first);
        for held in self.0.iter().filter(|held| held.overlaps(first, last)) {
            gaps.extend((held.first > next).then(|| (next, held.first - 1)));
            next = next.max(held.last + 1);
        }
        gaps.extend((next <= last).then_some((next, last)));
        gaps
    }
}
