//! Decides which content is sent to the agent next. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_agent_api::BlobRef;
use tokio::time::Instant;

/// Most copies of content at a time: as many as an agent accepts.
const COPIES_AT_ONCE: usize = 4;
/// Pause before the same content is sent again.
const PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Copies {
    under_way: BTreeSet<BlobRef>,
    /// When each copy ended, successfully or not. Copied content still counts as missing until the
    /// agent's next report.
    tried: BTreeMap<BlobRef, Instant>,
}

impl Copies {
    /// Whether content that was tried is still missing.
    pub(super) fn has_tried(&self) -> bool {
        !self.tried.is_empty()
    }

    pub(super) fn ended(&mut self, blob: BlobRef, now: Instant) {
        self.under_way.remove(&blob);
        self.tried.insert(blob, now);
    }

    /// Returns the content whose copies begin now.
    pub(super) fn next(&mut self, missing: &[BlobRef], now: Instant) -> Vec<BlobRef> {
        self.tried.retain(|blob, _| missing.contains(blob));
        let free = COPIES_AT_ONCE.saturating_sub(self.under_way.len());
        let rests = |blob| self.tried.get(blob).is_some_and(|at| now.duration_since(*at) < PAUSE);
        let mut due: Vec<&BlobRef> =
            missing.iter().filter(|blob| !self.under_way.contains(blob) && !rests(*blob)).collect();
        // What was never tried comes first, then what was tried longest ago.
        due.sort_by_key(|blob| self.tried.get(blob));
        let begin: Vec<BlobRef> = due.into_iter().take(free).copied().collect();
        self.under_way.extend(&begin);
        begin
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::testing::blob;

    #[test]
    fn a_limited_number_of_copies_run_at_once_and_failed_ones_are_retried_last() {
        let (mut copies, begin) = (Copies::default(), Instant::now());
        let missing: Vec<_> = (1..=6).map(blob).collect();
        assert_eq!(copies.next(&missing, begin), missing[..4]);
        assert_eq!(copies.next(&missing, begin), []);
        copies.ended(missing[0], begin);
        assert_eq!(copies.next(&missing, begin), missing[4..5]);
        copies.ended(missing[1], begin);
        // The agent has reported that it has the second one.
        let left = [&missing[..1], &missing[2..]].concat();
        assert_eq!(copies.next(&left, begin), missing[5..]);
        copies.ended(missing[2], begin);
        assert_eq!(copies.next(&left, begin + PAUSE), missing[..1], "again after a pause");
    }

    #[test]
    fn missing_content_does_not_block_other_copies() {
        let (mut copies, mut now) = (Copies::default(), Instant::now());
        let missing: Vec<_> = (1..=12).map(blob).collect();
        let mut begun = BTreeSet::new();
        for _ in 0..3 {
            let round = copies.next(&missing, now);
            // An attempt takes as long as the wait for a node that is off.
            now += PAUSE;
            round.iter().for_each(|blob| copies.ended(*blob, now));
            begun.extend(round);
        }
        assert_eq!(begun.len(), 12);
    }
}
