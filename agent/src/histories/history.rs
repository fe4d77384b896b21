//! When each segment of a disk last changed during one unbroken period of tracking. Pure.

use blixard_agent_api::{Mark, SEGMENT_BYTES};
use serde::{Deserialize, Serialize};

/// How many marks stay valid.
const MARKS_MAX: usize = 4096;

/// The changes of one disk in one period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    period: u64,
    /// The counters of the newest marks, in ascending order.
    counters: Vec<u64>,
    size_bytes: u64,
    /// For each segment, the counter of the last mark before its last change; 0 if there was none.
    #[serde(with = "runs")]
    changed_after: Vec<u64>,
}

/// The number of segments of a disk of this size.
pub fn segments(size_bytes: u64) -> usize {
    usize::try_from(size_bytes.div_ceil(SEGMENT_BYTES)).unwrap_or(usize::MAX)
}

impl History {
    /// A period without marks.
    pub fn new(period: u64, size_bytes: u64) -> Self {
        Self { period, counters: vec![], size_bytes, changed_after: vec![0; segments(size_bytes)] }
    }

    fn counter(&self) -> u64 {
        self.counters.last().copied().unwrap_or(0)
    }

    /// The history of the disk at its present size. `None` if it has shrunk.
    pub fn resized(mut self, size_bytes: u64) -> Option<Self> {
        if size_bytes > self.size_bytes {
            let counter = self.counter();
            // A short last segment has become longer.
            self.changed_after.truncate(usize::try_from(self.size_bytes / SEGMENT_BYTES).ok()?);
            self.changed_after.resize(segments(size_bytes), counter);
            self.size_bytes = size_bytes;
        }
        (size_bytes == self.size_bytes).then_some(self)
    }

    /// Adds the changes that a VMM has reported. Returns `None` unless the runs are in order and on the disk.
    /// The history is then incomplete.
    pub fn add(&mut self, runs: &[(u32, u32)]) -> Option<()> {
        let (counter, mut end) = (self.counter(), 0);
        for (first, count) in runs {
            let first = usize::try_from(*first).ok().filter(|first| *first >= end)?;
            end = first.checked_add(usize::try_from(*count).ok()?)?;
            self.changed_after.get_mut(first..end)?.fill(counter);
        }
        Some(())
    }

    /// Whether all changes since this mark are known.
    pub fn knows(&self, mark: Mark) -> bool {
        mark.period == self.period && self.counters.contains(&mark.counter)
    }

    /// Whether a segment may have changed since a known mark.
    pub fn has_changed(&self, segment: usize, since: Mark) -> bool {
        self.changed_after.get(segment).is_none_or(|counter| *counter >= since.counter)
    }

    /// Marks the present position. The counter grows by a random step: a host that is rolled back together
    /// with its disks would otherwise give an old counter to other data.
    pub fn mark(&mut self, random: u64) -> Mark {
        let counter = self.counter().saturating_add((random >> 32) + 1);
        if self.counters.len() >= MARKS_MAX {
            self.counters.remove(0);
        }
        self.counters.push(counter);
        Mark { period: self.period, counter }
    }
}

/// Stores equal neighbours as their value and their number.
mod runs {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(values: &[u64], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(values.chunk_by(|one, next| one == next).map(|run| (run.first(), run.len())))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u64>, D::Error> {
        let runs = Vec::<(u64, usize)>::deserialize(from)?;
        Ok(runs.into_iter().flat_map(|(value, count)| std::iter::repeat_n(value, count)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(history: &History, since: Mark) -> Vec<usize> {
        (0..history.changed_after.len()).filter(|segment| history.has_changed(*segment, since)).collect()
    }

    #[test]
    fn each_mark_gets_the_changes_after_it_including_growth() {
        let mut history = History::new(7, 3 * SEGMENT_BYTES + 512);
        history.add(&[(0, 4)]).unwrap();
        let first = history.mark(0);
        history.add(&[(1, 1)]).unwrap();
        let second = history.mark(u64::MAX);
        let history = history.resized(5 * SEGMENT_BYTES).unwrap();
        let history: History = serde_json::from_slice(&serde_json::to_vec(&history).unwrap()).unwrap();
        assert_eq!((changed(&history, first), changed(&history, second)), (vec![1, 3, 4], vec![3, 4]));
        assert_eq!(history.resized(4 * SEGMENT_BYTES), None);
    }

    #[test]
    fn marks_of_another_period_or_of_a_lost_future_and_very_old_ones_are_unknown() {
        let mut history = History::new(7, SEGMENT_BYTES);
        let first = history.mark(1 << 32);
        let lost = history.clone().mark(2 << 32);
        history.mark(9 << 32);
        assert!(history.knows(first) && !history.knows(lost) && !history.knows(Mark { period: 8, ..first }));
        for _ in 1..MARKS_MAX {
            history.mark(0);
        }
        assert!(!history.knows(first));
    }

    #[test]
    fn runs_that_overlap_or_leave_the_disk_are_refused() {
        let add = |runs: &[(u32, u32)]| History::new(7, 4 * SEGMENT_BYTES).add(runs);
        assert_eq!(add(&[(0, 1), (1, 3)]), Some(()));
        for wrong in [&[(0, 2), (1, 1)][..], &[(3, 2)], &[(u32::MAX, u32::MAX)]] {
            assert_eq!(add(wrong), None, "{wrong:?}");
        }
    }
}
