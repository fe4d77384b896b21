//! Gives nodes time to return after the majority of the cluster was away, as in a power failure.
//!
//! Hosts take different times to boot, and a node that is declared down costs its VMs their disks. Each
//! member tracks this itself, because the log cannot record an outage. After the death of one node or of the
//! leader, the others still reach a majority with their heartbeats, so failover does not wait.

use std::collections::BTreeSet;

use crate::state::NodeId;

/// How long missing nodes may take after the majority is back, in milliseconds.
const RETURN_MS: u64 = 5 * 60 * 1000;
/// A longer time without replies of a majority is an outage, in milliseconds. It spans several checks.
const GAP_MS: u64 = 3_000;

/// The last outage that this process has seen. Its own start counts as one.
#[derive(Debug, Default)]
pub struct Outage {
    /// When a majority last replied, or else the time of the first check.
    reached_ms: Option<u64>,
    ended_ms: u64,
    missing: BTreeSet<NodeId>,
}

impl Outage {
    /// Must be called about once a second or more often. `reached_ms` is when a majority last replied.
    pub fn look(&mut self, now_ms: u64, reached_ms: Option<u64>, nodes: impl FnOnce() -> BTreeSet<NodeId>) {
        // The value of the previous check also reveals an outage during which this process was stopped.
        if self.reached_ms.is_none_or(|at| now_ms.saturating_sub(at) > GAP_MS) {
            (self.ended_ms, self.missing) = (now_ms, nodes());
        }
        self.reached_ms = self.reached_ms.max(reached_ms).or(Some(now_ms));
        if now_ms.saturating_sub(self.ended_ms) >= RETURN_MS {
            self.missing.clear();
        }
    }

    /// Stops waiting for the nodes that are back. `is_back` gets the milliseconds since the outage.
    pub fn note_returns(&mut self, now_ms: u64, is_back: impl Fn(NodeId, u64) -> bool) {
        let since_ms = now_ms.saturating_sub(self.ended_ms);
        self.missing.retain(|node| !is_back(*node, since_ms));
    }

    /// Whether this node still has time to return.
    pub fn awaits(&self, node: NodeId) -> bool {
        self.missing.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_that_are_missing_since_an_outage_get_time_and_it_counts_from_the_end() {
        let (mut outage, mut now_ms) = (Outage::default(), 0);
        let mut pass = |ms: u64, has_majority: bool, heard: &[NodeId]| {
            for _ in 0..ms / 500 {
                now_ms += 500;
                outage.look(now_ms, has_majority.then_some(now_ms), || [2, 3].map(NodeId).into());
                outage.note_returns(now_ms, |node, _| heard.contains(&node));
            }
            [2, 3].map(|node| outage.awaits(NodeId(node)))
        };
        assert_eq!(pass(1_000, true, &[NodeId(2)]), [false, true], "the process has started");
        pass(500, true, &[NodeId(3)]);
        assert_eq!(pass(10_000, true, &[NodeId(2)]), [false, false], "an ordinary death");
        assert_eq!(pass(2_000, false, &[]), [false, false], "a few lost heartbeats");
        pass(2 * RETURN_MS, false, &[]);
        assert_eq!(pass(RETURN_MS, true, &[NodeId(2)]), [false, true]);
        assert_eq!(pass(500, true, &[NodeId(2)]), [false, false]);
    }
}
