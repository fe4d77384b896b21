//! The leader's part: finds silent nodes, suspects them, and determines when their leases have ended.

use std::collections::{BTreeMap, BTreeSet};

use super::{Electorate, EntryId, Settings, Standing, Voter};
use crate::state::{NodeId, NodeStatus};

/// What the leader does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Asks other nodes to reach a silent one.
    Probe {
        /// The silent node.
        node: NodeId,
        /// The nodes that try.
        via: Vec<NodeId>,
    },
    /// Proposes [`NodeChange::Suspect`](crate::state::NodeChange::Suspect).
    Suspect(NodeId),
    /// Asks these voters for how long they have not answered this node ([`Voter::unanswered_ms`]).
    Ask {
        /// The suspected node.
        node: NodeId,
        /// Revision of the suspicion.
        suspicion: u64,
        /// The voters whose answer is missing.
        voters: BTreeSet<NodeId>,
    },
    /// Proposes [`NodeChange::Down`](crate::state::NodeChange::Down).
    Down {
        /// The node whose lease has ended.
        node: NodeId,
        /// Revision of the suspicion.
        suspicion: u64,
    },
    /// Proposes [`NodeChange::Clear`](crate::state::NodeChange::Clear).
    Clear(NodeId),
}

/// A voter's answer to [`Action::Ask`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Unanswered {
    /// For how long the voter had not answered the node.
    pub for_ms: u64,
    /// When this answer arrived, on the leader's clock. Its time in transit only makes the silence longer.
    pub at_ms: u64,
    /// The newest membership entry that the voter had: it defines who votes.
    pub electorate: EntryId,
}

/// Whether the lease of a node has ended, whatever the voters do whose answers are missing.
pub fn lease_is_over(
    now_ms: u64,
    answers: &BTreeMap<NodeId, Unanswered>,
    voters: &Electorate,
    settings: &Settings,
) -> bool {
    voters.is_majority(|voter| {
        answers.get(&voter).is_some_and(|answer| {
            let for_ms = answer.for_ms.saturating_add(now_ms.saturating_sub(answer.at_ms));
            answer.electorate == voters.since && for_ms >= settings.lease_over_ms()
        })
    })
}

#[derive(Debug, Clone, Default)]
struct Watched {
    probed_ms: Option<u64>,
    reached_ms: Option<u64>,
    /// Revision of the suspicion that the answers are about.
    suspicion: u64,
    answers: BTreeMap<NodeId, Unanswered>,
}

/// The leader's working data. It is empty at the start of each term: what matters is in the log and
/// with the voters.
#[derive(Debug, Clone)]
pub struct Detector {
    settings: Settings,
    watched: BTreeMap<NodeId, Watched>,
    given_up: BTreeSet<NodeId>,
}

impl Detector {
    /// The detector of a new leader, which has no answers yet.
    pub fn new(settings: Settings) -> Self {
        Self { settings, watched: BTreeMap::new(), given_up: BTreeSet::new() }
    }

    /// Replaces the set of nodes that count as silent even though they are heard.
    pub fn give_up(&mut self, nodes: BTreeSet<NodeId>) {
        self.given_up = nodes;
    }

    /// Notes that a node which was asked to probe `node` has reached it, and that a majority of voters
    /// replies to `node`.
    pub fn reached(&mut self, now_ms: u64, node: NodeId) {
        self.watched.entry(node).or_default().reached_ms = Some(now_ms);
    }

    /// Stores the answer of a voter that has applied this suspicion: for how long it has not
    /// answered the node.
    pub fn add_answer(&mut self, node: NodeId, suspicion: u64, voter: NodeId, answer: Unanswered) {
        let known = self.watched.get_mut(&node).filter(|watched| watched.suspicion == suspicion);
        if let Some(watched) = known {
            watched.answers.insert(voter, answer);
        }
    }

    /// Returns what to do now. Must be called a few times per heartbeat. `own` is the leader's own
    /// state as a voter.
    pub fn tick(
        &mut self,
        now_ms: u64,
        nodes: &BTreeMap<NodeId, Standing>,
        voters: &Electorate,
        own: &Voter,
    ) -> Vec<Action> {
        self.watched.retain(|node, _| nodes.contains_key(node));
        let mut actions = Vec::new();
        let limit_ms = self.settings.suspect_after_ms;
        for (node, standing) in nodes {
            let silent = own.silent_ms(now_ms, *node) > limit_ms;
            let given_up = self.given_up.contains(node);
            match standing.status {
                // Not probed first, because other nodes would reach it.
                NodeStatus::Up if given_up => actions.push(Action::Suspect(*node)),
                NodeStatus::Up if silent => actions.extend(self.doubt(now_ms, *node, nodes, own)),
                NodeStatus::Up => {
                    self.watched.remove(node);
                }
                // `silent` is not enough here: a voter that has just started has heard no node, and counts
                // silence from its start.
                _ if !given_up && own.has_heard(now_ms, *node, limit_ms) => {
                    self.watched.remove(node);
                    actions.push(Action::Clear(*node));
                }
                NodeStatus::Suspected => {
                    actions.push(self.ask(now_ms, *node, standing.suspicion, voters));
                }
                NodeStatus::Down => {}
            }
        }
        actions
    }

    fn ask(&mut self, now_ms: u64, node: NodeId, suspicion: u64, voters: &Electorate) -> Action {
        let watched = self.watched.entry(node).or_default();
        if watched.suspicion != suspicion {
            *watched = Watched { suspicion, ..Watched::default() };
        }
        if lease_is_over(now_ms, &watched.answers, voters, &self.settings) {
            return Action::Down { node, suspicion };
        }
        let mut left = voters.voters();
        left.retain(|voter| {
            watched.answers.get(voter).is_none_or(|answer| answer.electorate != voters.since)
        });
        Action::Ask { node, suspicion, voters: left }
    }

    fn doubt(
        &mut self,
        now_ms: u64,
        node: NodeId,
        nodes: &BTreeMap<NodeId, Standing>,
        own: &Voter,
    ) -> Option<Action> {
        let settings = self.settings;
        let watched = self.watched.entry(node).or_default();
        // Only the connection from here is broken, and a majority hears the node well. Probe again
        // after a while.
        let reached =
            watched.reached_ms.is_some_and(|at| now_ms.saturating_sub(at) < settings.suspect_after_ms);
        match watched.probed_ms {
            _ if reached => {
                watched.probed_ms = None;
                None
            }
            None => {
                watched.probed_ms = Some(now_ms);
                let hears = |other: &NodeId| own.silent_ms(now_ms, *other) <= settings.suspect_after_ms;
                let others = nodes.iter().filter(|(other, standing)| {
                    **other != node && standing.status == NodeStatus::Up && hears(other)
                });
                // Begin after the silent node's number, so that it is not always the same nodes that probe.
                let (before, behind): (Vec<NodeId>, Vec<NodeId>) =
                    others.map(|(other, _)| *other).partition(|other| *other < node);
                let via = behind.into_iter().chain(before).take(settings.probes).collect();
                Some(Action::Probe { node, via })
            }
            Some(at) if now_ms.saturating_sub(at) >= settings.probe_ms => Some(Action::Suspect(node)),
            Some(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP_MS: u64 = 100;

    fn voters() -> Electorate {
        Electorate { since: (1, 1), sets: vec![BTreeSet::from([1, 2, 3].map(NodeId))] }
    }

    fn all_up(count: u64) -> BTreeMap<NodeId, Standing> {
        (1..=count).map(|node| (NodeId(node), Standing::default())).collect()
    }

    fn voter() -> Voter {
        let mut voter = Voter::new(0);
        voter.votes_since(0, (1, 1));
        voter
    }

    /// Runs a leader over a cluster whose node `dead` falls silent at once. Returns when it was suspected and
    /// when it was declared down.
    fn run(count: u64, dead: NodeId, new_leader_every_ms: Option<u64>) -> (u64, u64) {
        let settings = Settings::default();
        let mut nodes = all_up(count);
        let mut all: BTreeMap<NodeId, Voter> = voters().voters().iter().map(|v| (*v, voter())).collect();
        let mut detector = Detector::new(settings);
        let mut leader = 1;
        let (mut suspected, mut now) = (None, 0);
        loop {
            now += STEP_MS;
            if new_leader_every_ms.is_some_and(|every| now % every == 0) {
                detector = Detector::new(settings);
                leader = if leader == 1 { 2 } else { 1 };
            }
            for (node, standing) in nodes.iter().filter(|(node, _)| **node != dead) {
                if now % settings.heartbeat_ms == 0 {
                    all.values_mut().for_each(|voter| {
                        voter.heartbeat(now, *node, true, Some(*standing));
                    });
                }
            }
            for action in detector.tick(now, &nodes, &voters(), &all[&NodeId(leader)]) {
                match action {
                    Action::Probe { node, via } => {
                        assert_eq!((node, via.len()), (dead, 3.min(usize::try_from(count).unwrap() - 1)));
                    }
                    Action::Suspect(node) => {
                        assert_eq!(node, dead);
                        suspected = Some(now);
                        nodes.insert(node, Standing { status: NodeStatus::Suspected, suspicion: now });
                    }
                    Action::Ask { node, suspicion, voters } => {
                        for (number, voter) in all.iter().filter(|(number, _)| voters.contains(number)) {
                            if *number != dead {
                                let standing = nodes.get(&node).copied();
                                let for_ms = voter.unanswered_ms(now, node, standing, suspicion).unwrap();
                                let answer = Unanswered { for_ms, at_ms: now, electorate: (1, 1) };
                                detector.add_answer(node, suspicion, *number, answer);
                            }
                        }
                    }
                    Action::Down { node, suspicion } => {
                        assert_eq!((node, suspicion), (dead, nodes[&dead].suspicion));
                        return (suspected.unwrap(), now);
                    }
                    Action::Clear(node) => panic!("{node} is dead"),
                }
            }
        }
    }

    #[test]
    fn a_dead_node_is_detected_as_quickly_among_500_nodes_as_among_3() {
        let (suspected, down) = run(3, NodeId(3), None);
        assert!(suspected <= 3_000 && down <= 5_500, "{suspected} {down}");
        assert_eq!(run(500, NodeId(3), None), (suspected, down));
        assert_eq!(run(500, NodeId(250), None).1, down);
    }

    #[test]
    fn frequent_changes_of_leader_delay_detection_by_less_than_a_lease() {
        let (_, down) = run(5, NodeId(5), None);
        // Each new leader asks again, which costs one round of probes and questions at most.
        let (_, changing) = run(5, NodeId(5), Some(1_500));
        assert!(changing <= down + 700, "{down} {changing}");
    }

    #[test]
    fn a_node_that_others_reach_is_not_suspected_and_a_new_heartbeat_clears_a_suspicion() {
        let mut nodes = all_up(3);
        let mut own = voter();
        let mut detector = Detector::new(Settings::default());
        let up = Some(Standing::default());
        for now in (0..20_000).step_by(100) {
            own.heartbeat(now, NodeId(1), true, up);
            own.heartbeat(now, NodeId(2), true, up);
            for action in detector.tick(now, &nodes, &voters(), &own) {
                match action {
                    Action::Probe { node: NodeId(3), .. } => detector.reached(now, NodeId(3)),
                    other => panic!("{other:?}"),
                }
            }
        }
        let down = Standing { status: NodeStatus::Down, suspicion: 5 };
        nodes.insert(NodeId(3), down);
        own.heartbeat(20_000, NodeId(3), true, Some(down));
        assert!(detector.tick(20_100, &nodes, &voters(), &own).contains(&Action::Clear(NodeId(3))));
    }

    #[test]
    fn a_node_that_is_given_up_is_suspected_at_once_and_not_cleared_until_that_ends() {
        let mut nodes = all_up(3);
        let mut own = voter();
        let mut detector = Detector::new(Settings::default());
        detector.give_up(BTreeSet::from([NodeId(3)]));
        (1..=3).for_each(|node| {
            assert!(own.heartbeat(0, NodeId(node), true, nodes.get(&NodeId(node)).copied()))
        });
        assert_eq!(detector.tick(100, &nodes, &voters(), &own), [Action::Suspect(NodeId(3))]);
        nodes.insert(NodeId(3), Standing { status: NodeStatus::Suspected, suspicion: 5 });
        own.heartbeat(200, NodeId(3), true, nodes.get(&NodeId(3)).copied());
        let asked = detector.tick(200, &nodes, &voters(), &own);
        assert!(matches!(asked.as_slice(), [Action::Ask { node: NodeId(3), suspicion: 5, .. }]), "{asked:?}");
        nodes.insert(NodeId(3), Standing { status: NodeStatus::Down, suspicion: 5 });
        assert_eq!(detector.tick(200, &nodes, &voters(), &own), []);
        detector.give_up(BTreeSet::new());
        assert_eq!(detector.tick(200, &nodes, &voters(), &own), [Action::Clear(NodeId(3))]);
    }

    #[test]
    fn a_new_leader_process_does_not_consider_nodes_alive_before_their_first_heartbeat() {
        let mut nodes = all_up(3);
        nodes.insert(NodeId(2), Standing { status: NodeStatus::Suspected, suspicion: 4 });
        nodes.insert(NodeId(3), Standing { status: NodeStatus::Down, suspicion: 5 });
        let actions = Detector::new(Settings::default()).tick(100, &nodes, &voters(), &voter());
        let all = BTreeSet::from([1, 2, 3].map(NodeId));
        assert_eq!(actions, [Action::Ask { node: NodeId(2), suspicion: 4, voters: all }]);
    }

    #[test]
    fn replies_about_an_earlier_suspicion_do_not_count_for_a_later_one() {
        let mut nodes = all_up(3);
        let own = voter();
        let mut detector = Detector::new(Settings::default());
        let long = Unanswered { for_ms: 60_000, at_ms: 10_000, electorate: (1, 1) };
        let mut at = |detector: &mut Detector, suspicion: u64, answer: Unanswered| {
            nodes.insert(NodeId(3), Standing { status: NodeStatus::Suspected, suspicion });
            detector.tick(10_000, &nodes, &voters(), &own);
            (1..=2).for_each(|voter| detector.add_answer(NodeId(3), 7, NodeId(voter), answer));
            detector
                .tick(10_000, &nodes, &voters(), &own)
                .contains(&Action::Down { node: NodeId(3), suspicion })
        };
        assert!(!at(&mut detector, 7, Unanswered { electorate: (1, 2), ..long }), "others voted then");
        assert!(at(&mut detector, 7, long));
        assert!(!at(&mut detector, 9, long), "about the one before");
    }
}
