//! Determines which declarations of nodes as down are too old to count, and expresses that as an
//! index of the log.
//!
//! The cluster limits how many nodes are declared down within a minute, or within what an operator chose. All
//! members must count alike, but no two clocks agree. So each member notes when it saw the entry of each
//! declaration, by its own clock, which never jumps. The leader's proposal says up to which entry the
//! declarations are old, and applying it compares only indexes. A member that has just started takes all
//! declarations that it finds for new, and is more careful than needed during that time.

use std::collections::BTreeMap;

/// The declarations that this process has seen.
#[derive(Debug, Clone, Default)]
pub struct Downs {
    /// When the entry with this index was seen, in milliseconds of this process's clock.
    seen: BTreeMap<u64, u64>,
}

impl Downs {
    /// Notes the present declarations. `revisions` are the entries that last declared each node down.
    pub fn look(&mut self, now_ms: u64, revisions: impl Iterator<Item = u64>) {
        let before = std::mem::take(&mut self.seen);
        self.seen = revisions
            .filter(|revision| *revision > 0)
            .map(|revision| (revision, before.get(&revision).copied().unwrap_or(now_ms)))
            .collect();
    }

    /// Returns the entry up to which declarations are older than `window_ms` and no longer count; 0
    /// when all count.
    pub fn settled(&self, now_ms: u64, window_ms: u64) -> u64 {
        let old = |seen_ms: u64| now_ms.saturating_sub(seen_ms) >= window_ms;
        // Older entries were seen no later.
        self.seen.iter().rev().find(|(_, seen_ms)| old(**seen_ms)).map_or(0, |(revision, _)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_an_entry_counts_from_when_this_process_first_saw_it() {
        let mut downs = Downs::default();
        assert_eq!(downs.settled(0, 60_000), 0);
        downs.look(1_000, [0, 7].into_iter());
        downs.look(31_000, [7, 9].into_iter());
        assert_eq!(downs.settled(60_999, 60_000), 0);
        assert_eq!(downs.settled(61_000, 60_000), 7);
        assert_eq!(downs.settled(91_000, 60_000), 9);
        downs.look(91_000, [9].into_iter());
        assert_eq!(
            downs.settled(91_000, 60_000),
            9,
            "the node of entry 7 is gone, or was declared down again"
        );
        let mut new = Downs::default();
        new.look(91_000, [9].into_iter());
        assert_eq!(new.settled(92_000, 60_000), 0);
    }
}
