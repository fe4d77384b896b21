//! Every node's part: it sends heartbeats, and the answers give it a lease.

use std::collections::{BTreeMap, BTreeSet};

use super::{Electorate, EntryId, Settings};
use crate::state::NodeId;

/// Most heartbeats in flight.
const OUTSTANDING_MAX: usize = 16;

/// A lease that a majority has given.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Renewal {
    /// When it ends, in milliseconds of this node's clock.
    pub until_ms: u64,
    /// The lease covers the VMs that this node's plan lists once this revision is applied here.
    pub revision: u64,
}

/// A voter's reply to a heartbeat. Only some replies are answers, which count for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reply {
    /// The voter.
    pub voter: NodeId,
    /// Whether this is an answer: the node is up in the voter's applied state.
    pub answered: bool,
    /// How far it had applied the log.
    pub revision: u64,
    /// The newest membership entry that the voter had: it defines who votes.
    pub electorate: EntryId,
}

/// Whether the heartbeats of a node find a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outreach {
    /// They do, or their replies may still come.
    Answered,
    /// They do not.
    Unanswered {
        /// Time since the last one that did, if there was one.
        for_ms: Option<u64>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Beat {
    sent_ms: u64,
    /// The newest membership entry that this node had when it sent the heartbeat.
    electorate: EntryId,
    replied: BTreeSet<NodeId>,
    answered: BTreeSet<NodeId>,
    revision: u64,
}

/// Heartbeats and the lease of this node.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Holder {
    settings: Settings,
    next: u64,
    beats: BTreeMap<u64, Beat>,
    newest: Option<Renewal>,
    /// When this node sent the newest heartbeat to which a majority has replied.
    reached_ms: Option<u64>,
}

impl Holder {
    /// A node without a lease yet.
    pub fn new(settings: Settings) -> Self {
        Self { settings, next: 0, beats: BTreeMap::new(), newest: None, reached_ms: None }
    }

    /// Sets the cluster's times. They never change, but a node that has just started may not know them yet.
    pub fn set(&mut self, settings: Settings) {
        self.settings = settings;
    }

    /// Notes that a heartbeat is sent to all voters now, and returns its number.
    pub fn beat(&mut self, now_ms: u64, voters: &Electorate) -> u64 {
        let number = self.next;
        self.next = self.next.saturating_add(1);
        let beat = Beat {
            sent_ms: now_ms,
            electorate: voters.since,
            replied: BTreeSet::new(),
            answered: BTreeSet::new(),
            revision: 0,
        };
        self.beats.insert(number, beat);
        while self.beats.len() > OUTSTANDING_MAX {
            self.beats.pop_first();
        }
        number
    }

    /// Handles a voter's reply to heartbeat `number`. It counts only if the voter and this node had the same
    /// membership entry, and it is still the newest.
    pub fn reply(&mut self, number: u64, reply: Reply, voters: &Electorate) {
        let same = |beat: &&mut Beat| beat.electorate == voters.since && reply.electorate == voters.since;
        let Some(beat) = self.beats.get_mut(&number).filter(same) else { return };
        beat.replied.insert(reply.voter);
        if voters.is_majority(|voter| beat.replied.contains(&voter)) {
            self.reached_ms = self.reached_ms.max(Some(beat.sent_ms));
        }
        if !reply.answered {
            return;
        }
        beat.answered.insert(reply.voter);
        beat.revision = beat.revision.max(reply.revision);
        if voters.is_majority(|voter| beat.answered.contains(&voter)) {
            let until_ms = beat.sent_ms.saturating_add(self.settings.lease_ms);
            self.newest = self.newest.max(Some(Renewal { until_ms, revision: beat.revision }));
        }
    }

    /// Returns the lease once this node has applied what its voters had applied. Before that its plan may be
    /// older than what they know.
    pub fn lease(&self, applied: u64) -> Option<Renewal> {
        self.newest.filter(|renewal| renewal.revision <= applied)
    }

    /// When this node sent the newest heartbeat to which a majority has replied.
    pub fn reached_ms(&self) -> Option<u64> {
        self.reached_ms
    }

    /// Whether a majority of the voters replies to this node, even if they refuse the lease.
    pub fn is_connected(&self, now_ms: u64) -> bool {
        self.reached_ms.is_some_and(|at| now_ms.saturating_sub(at) <= self.settings.suspect_after_ms)
    }

    /// Judges only heartbeats that were sent, so a node that has just begun to send them is not cut off.
    pub fn outreach(&self, now_ms: u64) -> Outreach {
        let oldest = self.beats.values().find(|beat| Some(beat.sent_ms) > self.reached_ms);
        if oldest.is_some_and(|beat| now_ms.saturating_sub(beat.sent_ms) > self.settings.suspect_after_ms) {
            Outreach::Unanswered { for_ms: self.reached_ms.map(|at| now_ms.saturating_sub(at)) }
        } else {
            Outreach::Answered
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> Settings {
        Settings { lease_ms: 100, suspect_after_ms: 40, ..Settings::default() }
    }

    fn yes(voter: NodeId, revision: u64) -> Reply {
        Reply { voter, answered: true, revision, electorate: (1, 1) }
    }

    #[test]
    fn a_lease_starts_when_the_heartbeat_that_a_majority_answered_was_sent() {
        let voters = Electorate { since: (1, 1), sets: vec![BTreeSet::from([1, 2, 3].map(NodeId))] };
        let mut holder = Holder::new(settings());
        let first = holder.beat(10, &voters);
        for reply in [yes(NodeId(1), 5), yes(NodeId(1), 5), yes(NodeId(9), 5)] {
            holder.reply(first, reply, &voters);
        }
        assert_eq!(holder.lease(9), None, "one voter, and a node that does not vote");
        let second = holder.beat(50, &voters);
        holder.reply(first, yes(NodeId(2), 7), &voters);
        assert_eq!(holder.lease(6), None, "this node has not applied what they had applied");
        assert_eq!(holder.lease(7), Some(Renewal { until_ms: 110, revision: 7 }));
        holder.reply(second, yes(NodeId(3), 6), &voters);
        holder.reply(second, yes(NodeId(1), 6), &voters);
        assert_eq!(holder.lease(7).map(|lease| lease.until_ms), Some(150));
    }

    #[test]
    fn replies_count_only_for_the_same_voters_and_a_change_needs_a_majority_of_both_sets() {
        let old = Electorate { since: (1, 1), sets: vec![BTreeSet::from([1, 2, 3].map(NodeId))] };
        let both = Electorate {
            since: (1, 4),
            sets: vec![BTreeSet::from([1, 2, 3].map(NodeId)), BTreeSet::from([1, 4, 5].map(NodeId))],
        };
        let mut holder = Holder::new(settings());
        let first = holder.beat(0, &old);
        for voter in [2, 3].map(NodeId) {
            holder.reply(first, yes(voter, 0), &both);
        }
        assert_eq!(holder.lease(9), None, "they knew other voters than this node does now");
        let second = holder.beat(10, &both);
        let answer = |voter| Reply { electorate: (1, 4), ..yes(voter, 0) };
        for voter in [2, 3, 4].map(NodeId) {
            holder.reply(second, answer(voter), &both);
        }
        assert_eq!(holder.lease(9), None, "no majority of the new voters");
        holder.reply(second, answer(NodeId(5)), &both);
        assert_eq!(holder.lease(9).map(|lease| lease.until_ms), Some(110));
        assert!(!Electorate::default().is_majority(|_| true), "there are no voters");
    }

    #[test]
    fn a_node_is_connected_while_a_majority_replies_even_if_it_refuses() {
        let voters = Electorate { since: (1, 1), sets: vec![BTreeSet::from([1, 2, 3].map(NodeId))] };
        let mut holder = Holder::new(settings());
        let beat = holder.beat(0, &voters);
        let no = |voter| Reply { answered: false, ..yes(voter, 0) };
        holder.reply(beat, no(NodeId(1)), &voters);
        assert!(!holder.is_connected(1));
        holder.reply(beat, no(NodeId(2)), &voters);
        assert!(holder.is_connected(40) && !holder.is_connected(41));
        assert_eq!(holder.lease(9), None);
    }
}
