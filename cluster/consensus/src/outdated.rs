//! Keeps a member from electing itself with data from before others voted. It has such data after its folder
//! was restored from an old backup. As the leader it would accept changes that are lost later, and in a later
//! term it would make the others drop what they have.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::peer::Peers;
use super::peer::call::{Beaten, Question};
use super::upgrade::levels;
use crate::liveness::EntryId;
use crate::state::{NodeId, State};

/// Longest wait for the other members. The only voter must be able to start without them.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Whether the members have agreed on a later membership than the one of this entry: one of them has applied
/// such an entry. An entry that a member has but has not applied may not have been agreed on. `known` are
/// addresses of members. Members that only the state contains are asked, too.
pub(super) async fn is_outdated(
    peers: &Peers,
    state: &State,
    known: BTreeMap<NodeId, SocketAddr>,
    membership: EntryId,
) -> bool {
    if levels::mixes_incarnations(state) {
        return false;
    }
    let mut others: BTreeMap<NodeId, Option<SocketAddr>> =
        state.nodes().map(|node| (node.id, node.address)).collect();
    others.extend(known.into_iter().map(|(node, address)| (node, Some(address))));
    let ask = |(node, address): (NodeId, Option<SocketAddr>)| {
        let caller = peers.caller(node, address.map(|address| address.to_string()).as_deref());
        async move { caller.ask::<Beaten>(&Question::Beat { connected: false }, ANSWER_MAX).await }
    };
    let others = others.into_iter().filter(|(node, _)| *node != peers.node());
    let mut answers: FuturesUnordered<_> = others.map(ask).collect();
    while let Some(answer) = answers.next().await {
        let is_later =
            |theirs: Beaten| theirs.electorate > membership && theirs.electorate.1 <= theirs.revision;
        if answer.is_ok_and(is_later) {
            return true;
        }
    }
    false
}
