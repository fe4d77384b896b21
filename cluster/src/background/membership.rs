//! The leader's decision who is a member and which members vote. The replicated state lists the nodes, and
//! the leader changes the membership of Raft to match: a new node becomes a learner, learners that have
//! caught up become voters, and a removed node leaves.
//!
//! Each check does one step, so that a new leader continues where the old one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::wake;
use crate::raft::Consensus;
use crate::raft::membership::{Members, Step};
use crate::state::{NodeId, NodeRecord, State};

/// Most voters. With five, two may fail at once, which is enough. More would only make writes slower.
const VOTERS_MAX: usize = 5;
/// Time between two checks when nothing triggers one.
const LOOK: Duration = Duration::from_millis(500);
/// Least time between two checks. Most changes do not affect the membership, and under load there are
/// thousands a second.
const GATHER: Duration = Duration::from_millis(20);

/// While this member leads, makes the membership follow the state. Runs until `stop`.
pub async fn run(consensus: Consensus, stop: CancellationToken) {
    let mut revisions = consensus.replica().revisions();
    while wake(&mut revisions, consensus.clock().beat(LOOK), &stop).await {
        if let Err(error) = consensus.change_members(next_step, &stop).await {
            tracing::warn!("cannot change the membership now: {error}");
            // The next check decides again.
            stop.run_until_cancelled(tokio::time::sleep(LOOK)).await;
        }
        stop.run_until_cancelled(tokio::time::sleep(GATHER)).await;
    }
}

/// Returns the next step, if one is needed. Pure.
pub fn next_step(state: &State, members: &Members) -> Option<Step> {
    // Without this record the cluster has not been created yet.
    state.cluster()?;
    let nodes: BTreeMap<NodeId, &NodeRecord> = state.nodes().map(|node| (node.id, node.as_ref())).collect();
    let new: BTreeSet<NodeId> = nodes.keys().copied().filter(|node| !members.all.contains(node)).collect();
    if !new.is_empty() {
        return Some(Step::Add(new));
    }
    // A voter behind NAT would depend on its relay, which is another member.
    let reachable = nodes.iter().filter(|(_, node)| !node.is_behind_nat()).map(|(id, node)| (*id, *node));
    let wanted = voters(&reachable.collect(), members);
    // Begin a change only if a majority of the new voters answers: until they confirm it, nothing else
    // can be agreed on.
    let answers = wanted.iter().filter(|node| !members.silent.contains(node)).count();
    // A leader that failed in the middle of a change has left two sets. Complete the change even if the
    // larger set is the wanted one: as long as there are two, each decision needs a majority of the
    // smaller set too.
    let change = answers > wanted.len() / 2 && members.sets != [wanted.clone()];
    if !members.vote(members.leader) || (change && !wanted.contains(&members.leader)) {
        let next = wanted.iter().filter(|node| members.vote(**node) && members.caught_up.contains(node));
        if let Some(next) = next.copied().find(|node| *node != members.leader) {
            return Some(Step::HandOver(next));
        }
    }
    if change {
        return Some(Step::Vote(wanted));
    }
    let goes = |node: &&NodeId| !members.vote(**node) && !nodes.contains_key(node);
    let gone: BTreeSet<NodeId> = members.all.iter().filter(goes).copied().collect();
    if !gone.is_empty() {
        return Some(Step::Remove(gone));
    }
    let moved = nodes.values().filter_map(|node| Some((node.id, node.contact()?)));
    let known = |(node, address): &(NodeId, SocketAddr)| {
        members.addresses.get(node).is_none_or(|known| *known == address.to_string())
    };
    moved.filter(|moved| !known(moved)).map(|(node, address)| Step::Address(node, address)).next()
}

/// An odd number of voters, at most five, spread over datacenters, then zones, then racks. Voters stay voters
/// unless there is a reason: one was removed, there are too many, or a caught-up learner is in a zone that
/// has two voters fewer.
fn voters(nodes: &BTreeMap<NodeId, &NodeRecord>, members: &Members) -> BTreeSet<NodeId> {
    let able = |id: &NodeId| members.vote(*id) || members.caught_up.contains(id);
    let mut candidates: Vec<NodeId> = nodes.keys().copied().filter(able).collect();
    // An even number of voters tolerates no more failures than one voter less. But present voters continue to
    // vote until another node has caught up: a member that is rebuilt is away only for moments, and with
    // fewer voters fewer members would have every entry.
    let vote_on = nodes.len() > candidates.len() && candidates.iter().all(|id| members.vote(*id));
    let wanted = match candidates.len().min(VOTERS_MAX) {
        0 => return BTreeSet::new(),
        even if even.is_multiple_of(2) && !vote_on => even.saturating_sub(1),
        number => number,
    };
    let labels: BTreeMap<NodeId, _> = nodes.iter().map(|(id, node)| (*id, node.all_labels())).collect();
    let mut chosen = BTreeSet::new();
    while chosen.len() < wanted {
        let load = |id: NodeId, label: &str| {
            let place = |id: NodeId| labels.get(&id).and_then(|labels| labels.get(label));
            chosen.iter().filter(|other| place(**other) == place(id)).count()
        };
        let best = candidates.iter().copied().min_by_key(|id| {
            // Among equals, prefer present voters, then nodes that answer, then older nodes.
            let preferred = (!members.vote(*id), members.silent.contains(id), *id);
            (load(*id, "datacenter"), load(*id, "zone"), load(*id, "rack"), preferred)
        });
        let Some(best) = best else { break };
        candidates.retain(|id| *id != best);
        chosen.insert(best);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::member::{JoinTokenRecord, MemberCommand, NodeFacts};
    use crate::state::testing::Cluster;
    use crate::state::{Command, NodeChange, NodePolicy, Proposal};

    /// A state with nodes 1.. in these zones.
    fn state(zones: &[&str]) -> State {
        let mut cluster = Cluster::new(16);
        for (n, zone) in zones.iter().enumerate() {
            let facts = NodeFacts {
                name: format!("n{n}"),
                address: None,
                public_key: Some(format!("k{n}")),
                link_key: None,
                labels: [("zone".to_owned(), (*zone).to_owned())].into(),
                version: String::new(),
                feature_level: crate::state::feature_level(),
                trust_version: 1,
            };
            let command = if n == 0 {
                MemberCommand::Announce { node: NodeId(1), facts: Box::new(facts) }
            } else {
                let token =
                    JoinTokenRecord { sha256: format!("t{n}"), created_at_ms: 0, expires_at_ms: u64::MAX };
                cluster.run(Command::Member(Box::new(MemberCommand::PutJoinToken(token)))).unwrap();
                MemberCommand::Join { token: format!("t{n}"), facts: Box::new(facts) }
            };
            cluster.run(Command::Member(Box::new(command))).unwrap();
        }
        cluster.state
    }

    fn members(voters: &[u64], all: &[u64], caught_up: &[u64]) -> Members {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let leader = NodeId(voters.first().copied().unwrap_or_default());
        Members {
            leader,
            sets: vec![set(voters)],
            all: set(all),
            caught_up: set(caught_up),
            ..Members::default()
        }
    }

    #[test]
    fn a_new_node_becomes_a_voter_once_it_has_caught_up_and_the_number_of_voters_stays_odd() {
        let state = state(&["a", "b", "c"]);
        let new = next_step(&state, &members(&[1], &[1], &[1]));
        assert_eq!(new, Some(Step::Add([2, 3].map(NodeId).into())), "all at once");
        assert_eq!(next_step(&state, &members(&[1], &[1, 2, 3], &[1])), None);
        assert_eq!(next_step(&state, &members(&[1], &[1, 2, 3], &[1, 2])), None, "two voters are no better");
        let three = Some(Step::Vote([1, 2, 3].map(NodeId).into()));
        assert_eq!(next_step(&state, &members(&[1], &[1, 2, 3], &[1, 2, 3])), three);
        assert_eq!(
            next_step(&state, &members(&[1, 2, 3], &[1, 2, 3], &[1])),
            None,
            "a silent voter stays one"
        );
    }

    #[test]
    fn the_next_leader_completes_an_interrupted_change_of_voters() {
        let state = state(&["a", "b", "c"]);
        for leader in [1, 2, 3].map(NodeId) {
            let mut present = members(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]);
            present.leader = leader;
            present.sets.insert(0, [NodeId(1)].into());
            assert_eq!(
                next_step(&state, &present),
                Some(Step::Vote([1, 2, 3].map(NodeId).into())),
                "{leader}"
            );
            present.sets = vec![[1, 2, 3].map(NodeId).into()];
            assert_eq!(next_step(&state, &present), None, "{leader}");
        }
    }

    #[test]
    fn two_voters_of_three_continue_while_the_third_is_rebuilt() {
        let state = state(&["a", "b", "c"]);
        let forgotten = members(&[1, 2], &[1, 2], &[1, 2]);
        assert_eq!(next_step(&state, &forgotten), Some(Step::Add([NodeId(3)].into())));
        assert_eq!(next_step(&state, &members(&[1, 2], &[1, 2, 3], &[1, 2])), None);
        let all = next_step(&state, &members(&[1, 2], &[1, 2, 3], &[1, 2, 3]));
        assert_eq!(all, Some(Step::Vote([1, 2, 3].map(NodeId).into())));
    }

    #[test]
    fn no_change_of_voters_begins_without_a_reachable_majority_of_the_new_ones() {
        let mut state = state(&["a", "b", "c", "d"]);
        let command = Command::Member(Box::new(MemberCommand::Remove { node: NodeId(2) }));
        let removed = Proposal { now_ms: 0, key: None, by: None, command };
        state.apply(state.revision() + 1, &removed).unwrap();
        let mut present = members(&[1, 2, 3], &[1, 2, 3, 4], &[1, 3]);
        present.leader = NodeId(3);
        assert_eq!(next_step(&state, &present), Some(Step::Vote([1, 3].map(NodeId).into())));
        present.silent = [1, 4].map(NodeId).into();
        assert_eq!(next_step(&state, &present), None, "it votes until others can take its place");
        present.silent = [NodeId(1)].into();
        present.caught_up.insert(NodeId(4));
        assert_eq!(next_step(&state, &present), Some(Step::Vote([1, 3, 4].map(NodeId).into())));
    }

    #[test]
    fn of_two_nodes_the_one_that_responds_becomes_the_only_voter() {
        let mut state = state(&["a", "a", "a"]);
        let command = Command::Member(Box::new(MemberCommand::Remove { node: NodeId(3) }));
        let removed = Proposal { now_ms: 0, key: None, by: None, command };
        state.apply(state.revision() + 1, &removed).unwrap();
        let mut present = members(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]);
        present.silent = [NodeId(1)].into();
        present.leader = NodeId(2);
        assert_eq!(next_step(&state, &present), Some(Step::Vote([2].map(NodeId).into())));
        present.silent = [2].map(NodeId).into();
        present.leader = NodeId(1);
        assert_eq!(next_step(&state, &present), Some(Step::Vote([NodeId(1)].into())));
    }

    #[test]
    fn a_leader_hands_over_before_it_stops_voting_or_if_it_is_not_a_voter() {
        let mut state = state(&["a", "b", "c", "d"]);
        let command = Command::Member(Box::new(MemberCommand::Remove { node: NodeId(1) }));
        let removed = Proposal { now_ms: 0, key: None, by: None, command };
        state.apply(state.revision() + 1, &removed).unwrap();
        let all = [1, 2, 3, 4];
        let mut present = members(&[1, 2, 3], &all, &[1, 3, 4]);
        assert_eq!(next_step(&state, &present), Some(Step::HandOver(NodeId(3))), "2 lacks entries");
        present.leader = NodeId(3);
        assert_eq!(next_step(&state, &present), Some(Step::Vote([2, 3, 4].map(NodeId).into())));
        let mut present = members(&[2, 3, 4], &all, &[1, 3, 4]);
        present.leader = NodeId(1);
        assert_eq!(next_step(&state, &present), Some(Step::HandOver(NodeId(3))));
        present.leader = NodeId(3);
        assert_eq!(next_step(&state, &present), Some(Step::Remove([NodeId(1)].into())));
        let alone = members(&[1], &all, &[1, 3]);
        assert_eq!(
            next_step(&state, &alone),
            Some(Step::Vote([NodeId(3)].into())),
            "no other node votes yet"
        );
    }

    #[test]
    fn voters_are_spread_over_all_zones() {
        let state = state(&["a", "a", "a", "b", "c", "b", "c"]);
        let all: Vec<u64> = (1..=7).collect();
        let step = next_step(&state, &members(&[1, 2, 3], &all, &all));
        assert_eq!(step, Some(Step::Vote([1, 2, 4, 5, 6].map(NodeId).into())));
        assert_eq!(next_step(&state, &members(&[1, 2, 4, 5, 6], &all, &all)), None, "and stay there");
    }

    #[test]
    fn location_labels_of_the_operator_override_those_of_the_node() {
        let mut state = state(&["a", "a", "a", "a"]);
        let labels = [("datacenter".to_owned(), "other".to_owned())].into();
        let policy = Box::new(NodePolicy { labels, ..NodePolicy::default() });
        let command = Command::Node { node: NodeId(4), change: NodeChange::Policy(policy) };
        state.apply(state.revision() + 1, &Proposal { now_ms: 0, key: None, by: None, command }).unwrap();
        let all = [1, 2, 3, 4];
        let step = next_step(&state, &members(&[1, 2, 3], &all, &all));
        assert_eq!(step, Some(Step::Vote([1, 2, 4].map(NodeId).into())));
    }

    #[test]
    fn a_node_is_recorded_in_the_location_that_it_reports() {
        let mut state = state(&["a"]);
        let mut facts = state.node(NodeId(1)).unwrap().facts();
        facts.address = Some("10.0.0.1:7000".parse().unwrap());
        let command = MemberCommand::Announce { node: NodeId(1), facts: Box::new(facts) };
        let command = Command::Member(Box::new(command));
        state.apply(99, &crate::state::Proposal { now_ms: 1, key: None, by: None, command }).unwrap();
        let mut present = members(&[1], &[1], &[1]);
        present.addresses.insert(NodeId(1), "localhost".into());
        assert_eq!(
            next_step(&state, &present),
            Some(Step::Address(NodeId(1), "10.0.0.1:7000".parse().unwrap()))
        );
        present.addresses.insert(NodeId(1), "10.0.0.1:7000".into());
        assert_eq!(next_step(&state, &present), None);
    }

    #[test]
    fn a_node_stops_voting_before_it_is_removed() {
        let state = state(&["a", "b", "c"]);
        let present = members(&[1, 2, 9], &[1, 2, 3, 9], &[1, 2, 3]);
        assert_eq!(next_step(&state, &present), Some(Step::Vote([1, 2, 3].map(NodeId).into())));
        let present = members(&[1, 2, 3], &[1, 2, 3, 9], &[1, 2, 3]);
        assert_eq!(next_step(&state, &present), Some(Step::Remove([9].map(NodeId).into())));
    }
}
