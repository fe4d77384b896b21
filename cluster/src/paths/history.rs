//! The results of the probes in the background: which paths are due, which are broken, and whether this node
//! reaches any other. Pure.

use std::collections::BTreeMap;

use super::probe::Outcome;
use crate::state::NodeId;

/// A round probes at most this many paths that have failed, and as many others.
const PROBES_MAX: usize = 8;
/// A result counts when it has come this many times in a row.
const CONFIRMATIONS: u8 = 3;

/// What is known about a path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Health {
    #[default]
    Unknown,
    Working,
    Broken,
}

#[derive(Debug, Clone, Copy, Default)]
struct Record {
    health: Health,
    /// The round of the last probe.
    round: u64,
    failures: u8,
}

#[derive(Debug, Default)]
pub struct History {
    paths: BTreeMap<NodeId, Record>,
    round: u64,
    /// Whether the last round reached no peer, and how many rounds in a row had that result.
    streak: (bool, u8),
}

impl History {
    /// Forgets all nodes but `peers`, and returns those that the next round probes.
    pub fn due(&mut self, here: NodeId, peers: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        self.paths = peers.map(|peer| (peer, self.paths.get(&peer).copied().unwrap_or_default())).collect();
        let mut order: Vec<(NodeId, Record)> = self.paths.iter().map(|(peer, path)| (*peer, *path)).collect();
        // Each node begins after itself, so that not all of them probe the same ones.
        order.sort_by_key(|(peer, path)| (path.round, *peer < here));
        let oldest = |has_failed: bool| {
            order.iter().filter(move |(_, path)| (path.failures > 0) == has_failed).take(PROBES_MAX)
        };
        oldest(true).chain(oldest(false)).map(|(peer, _)| *peer).collect()
    }

    /// Notes the results of a round. Returns whether this node is isolated, if enough rounds agree.
    pub fn note(&mut self, results: &[(NodeId, Outcome)]) -> Option<bool> {
        self.round += 1;
        for (peer, outcome) in results {
            let path = self.paths.entry(*peer).or_default();
            let (health, failures) = match outcome {
                Outcome::Works => (Health::Working, 0),
                Outcome::Refused => (Health::Unknown, 0),
                _ if path.failures + 1 < CONFIRMATIONS => (path.health, path.failures + 1),
                _ => (Health::Broken, CONFIRMATIONS),
            };
            *path = Record { health, round: self.round, failures };
        }
        let is_isolated = results.iter().all(|(_, outcome)| *outcome == Outcome::Fails);
        let before = if self.streak.0 == is_isolated { self.streak.1 } else { 0 };
        self.streak = (is_isolated, if results.is_empty() { 0 } else { before.saturating_add(1) });
        (self.streak.1 >= CONFIRMATIONS).then_some(is_isolated)
    }

    /// The peers whose paths have this health.
    pub fn with(&self, health: Health) -> Vec<NodeId> {
        self.paths.iter().filter(|(_, path)| path.health == health).map(|(peer, _)| *peer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Fails, OnlyTcp, Works};
    use super::*;

    fn round(history: &mut History, peers: u64, outcome: impl Fn(NodeId) -> Outcome) -> Option<bool> {
        let due = history.due(NodeId(0), (1..=peers).map(NodeId));
        assert!(due.len() <= 16);
        history.note(&due.into_iter().map(|peer| (peer, outcome(peer))).collect::<Vec<_>>())
    }

    #[test]
    fn a_path_that_comes_and_goes_changes_no_verdict() {
        let mut history = History::default();
        let mut rounds = |outcomes: [Outcome; 3]| outcomes.map(|outcome| round(&mut history, 2, |_| outcome));
        assert_eq!(rounds([Fails, Fails, Works]), [None; 3]);
        assert_eq!(rounds([Fails; 3]), [None, None, Some(true)]);
        assert_eq!(rounds([Works, Works, Fails]), [None; 3]);
        assert_eq!(rounds([OnlyTcp; 3]), [None, None, Some(false)]);
        assert_eq!(history.with(Health::Broken), [NodeId(1), NodeId(2)]);
        assert_eq!([(); 3].map(|()| round(&mut history, 0, |_| Fails)), [None; 3]);
        assert!(history.with(Health::Broken).is_empty());
    }

    #[test]
    fn a_large_cluster_is_probed_in_turns_and_failures_are_followed_up_at_once() {
        let mut history = History::default();
        for _ in 0..50 {
            let verdict = round(&mut history, 400, |peer| if peer == NodeId(333) { Fails } else { Works });
            assert_ne!(verdict, Some(true));
        }
        assert_eq!(
            (history.with(Health::Broken), history.with(Health::Working).len()),
            (vec![NodeId(333)], 399)
        );
        round(&mut history, 400, |_| Works);
        assert!(history.with(Health::Broken).is_empty());
        assert_eq!([(); 3].map(|()| round(&mut history, 400, |_| Fails)), [None, None, Some(true)]);
    }
}
