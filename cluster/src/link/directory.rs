//! Chooses the members that a node behind NAT asks for the directory of links. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use blixard_link_api::Directory;

use crate::auth::identity::Identity;
use crate::state::{NodeId, NodeStatus, State};

/// Most members that a node behind NAT gets to know when it joins.
const CONTACTS_MAX: usize = 16;

/// Members that a node behind NAT can ask for the directory. `first` is among them, because it answers.
pub fn contacts(state: &State, first: NodeId) -> BTreeMap<NodeId, SocketAddr> {
    let nodes = state.node(first).into_iter().chain(state.nodes());
    nodes.filter_map(|node| Some((node.id, node.address?))).take(CONTACTS_MAX).collect()
}

/// The members that a node behind NAT asks, with their addresses. Each source may be out of date: the last
/// answer, the node's state, its admission, and the addresses of a token, which do not say whose they are.
pub fn to_ask(
    state: &State,
    identity: &Identity,
    of_token: &[SocketAddr],
    answer: Option<&(u64, Directory)>,
) -> Vec<(NodeId, SocketAddr)> {
    let answered = answer.iter().flat_map(|(_, directory)| &directory.members);
    let relays =
        answered.filter(|(_, it)| it.relays).filter_map(|(node, it)| Some((NodeId(*node), it.address?)));
    let up = state.nodes().filter(|node| node.offer.status != NodeStatus::Down);
    let up = up.filter_map(|node| Some((node.id, node.address?))).take(CONTACTS_MAX);
    let mut all: BTreeSet<_> = relays.chain(up).chain(identity.contacts.clone()).collect();
    let was_removed =
        |node| state.cluster().is_some_and(|it| node < it.next_node) && state.node(node).is_none();
    all.retain(|(node, _)| !was_removed(*node));
    let is_unknown = |address: &&SocketAddr| all.iter().all(|(_, known)| known != *address);
    let guess = |address: &SocketAddr| all.iter().map(|(node, _)| (*node, *address)).collect::<Vec<_>>();
    let guesses: Vec<_> = of_token.iter().filter(is_unknown).flat_map(guess).collect();
    all.into_iter().chain(guesses).collect()
}
