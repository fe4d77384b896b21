//! A sparse set of blocks whose memory is bounded.

use std::collections::BTreeMap;

/// Most runs in a set, which take about 4 MiB. Beyond that, near runs are merged.
pub(super) const RUNS_MAX: usize = 1 << 17;

/// Numbers of blocks, as runs that do not touch.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    /// The end of each run by its start.
    runs: BTreeMap<u64, u64>,
    count: u64,
}

impl Blocks {
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Adds the blocks from `start` to before `end`, and perhaps others between two of the set.
    pub fn add(&mut self, start: u64, end: u64) {
        self.insert(start, end);
        let mut gap = u64::from(self.runs.len() > RUNS_MAX);
        while gap > 0 && self.runs.len() > RUNS_MAX / 2 {
            let (mut old, mut last) = (std::mem::take(self), None);
            while let Some((start, end)) = old.take_from(0) {
                self.insert(last.filter(|last| start - last <= gap).unwrap_or(start), end);
                last = Some(end);
            }
            gap *= 4;
        }
    }

    fn insert(&mut self, mut start: u64, mut end: u64) {
        while let Some((&from, &to)) = self.runs.range(..end + 1).next_back()
            && to >= start
        {
            self.take_from(from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.runs.insert(start, end);
        self.count += end - start;
    }

    /// Removes and returns the first run that starts at `from` or later.
    pub fn take_from(&mut self, from: u64) -> Option<(u64, u64)> {
        let (&start, &end) = self.runs.range(from..u64::MAX).next()?;
        self.runs.remove(&start);
        self.count -= end - start;
        Some((start, end))
    }
}
