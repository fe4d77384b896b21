//! Ranks the members that may have content, and asks one after the other through their circuit breakers.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use blixard_agent_api::BlobRef;

use crate::resilience::{BreakerSettings, Breakers};
use crate::state::{NodeId, NodeStatus, State};

/// Copies have breakers of their own, so that a damaged disk does not keep requests of users from a node.
pub(super) const KIND: &str = "copy";

/// The other members, in the order in which node `own` asks them. `in_pieces`: members that are still
/// fetching the content can help.
pub(super) fn ranked(state: &State, own: NodeId, blob: BlobRef, in_pieces: bool) -> Vec<Member> {
    let keepers = BTreeSet::from_iter(state.keepers(blob.digest));
    let mut likely = keepers.clone();
    if in_pieces {
        likely.extend(state.vms().filter(|vm| vm.all_pins().any(|it| it.image == blob)).map(|vm| vm.node));
    }
    let others = state.nodes().filter(|node| node.id != own);
    let mut members = Vec::from_iter(others.map(|node| Member {
        node: node.id,
        name: node.name.clone(),
        is_near: state.share_zone(own, node.id),
        is_likely: likely.contains(&node.id),
        is_doubtful: node.offer.status != NodeStatus::Up,
    }));
    // Among equals the one after this node's own number comes first, so that not all nodes ask the same one.
    members
        .sort_by_key(|it| (!it.is_likely, !it.is_near, !keepers.contains(&it.node), it.node < own, it.node));
    members
}

/// The error if no member has failed.
pub(super) fn nobody_has_it() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "no other node has it")
}

/// Calls `fetch` for these members in their order, until it returns true. Returns that member.
///
/// Members whose breaker is open are asked last instead of never. One of them may be back and have the only
/// copy, for which a VM waits.
pub(super) async fn first_sender<F: Future<Output = io::Result<bool>>>(
    members: Vec<(NodeId, String)>,
    breakers: &Breakers,
    settings: BreakerSettings,
    fetch: impl Fn(NodeId) -> F,
) -> io::Result<NodeId> {
    let mut waiting: VecDeque<_> = members.into_iter().map(|(node, name)| (node, name, false)).collect();
    let mut last = nobody_has_it();
    while let Some((node, name, was_skipped)) = waiting.pop_front() {
        let attempt = match breakers.admit(KIND, &name, settings) {
            Ok(attempt) => attempt,
            Err(_) if was_skipped => breakers.bypass(KIND, &name, settings),
            Err(_) => {
                waiting.push_back((node, name, true));
                continue;
            }
        };
        match fetch(node).await {
            Ok(is_fetched) => {
                attempt.succeeded();
                if is_fetched {
                    return Ok(node);
                }
            }
            // The disk of this node is full, whichever member sends the content.
            Err(error) if blixard_agent_api::reserve::is_no_room(&error) => return Err(error),
            Err(error) => {
                attempt.failed(&error);
                last = error;
            }
        }
    }
    Err(last)
}

/// Another member.
#[derive(Debug, Clone)]
pub(in crate::transfer) struct Member {
    pub node: NodeId,
    pub name: String,
    /// It is in the zone of this node.
    pub is_near: bool,
    /// It keeps or needs the content.
    pub is_likely: bool,
    /// It is suspected or down, so it is asked only when no other member is left.
    pub is_doubtful: bool,
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// The members that are asked if one is `away` and one `has` the content.
    async fn asked(breakers: &Breakers, away: Option<NodeId>, has: NodeId) -> Vec<NodeId> {
        let asked = RefCell::new(Vec::new());
        let fetch = |node: NodeId| {
            asked.borrow_mut().push(node);
            let is_away = Some(node) == away;
            std::future::ready(if is_away { Err(io::Error::other("away")) } else { Ok(node == has) })
        };
        let members = vec![(NodeId(1), "one".to_owned()), (NodeId(2), "two".to_owned())];
        let settings = BreakerSettings { failures: 1, open_ms: 600_000 };
        assert_eq!(first_sender(members, breakers, settings, fetch).await.unwrap(), has);
        asked.into_inner()
    }

    #[tokio::test]
    async fn a_member_that_failed_is_asked_only_for_what_no_other_has_until_it_answers() {
        let breakers = Breakers::default();
        assert_eq!(asked(&breakers, Some(NodeId(1)), NodeId(2)).await, [NodeId(1), NodeId(2)]);
        assert_eq!(asked(&breakers, Some(NodeId(1)), NodeId(2)).await, [NodeId(2)]);
        assert_eq!(asked(&breakers, None, NodeId(1)).await, [NodeId(2), NodeId(1)]);
        assert_eq!(asked(&breakers, None, NodeId(2)).await, [NodeId(1), NodeId(2)]);
    }
}
