//! Derives from the state what links must know, and chooses the relays. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use blixard_link_api::{Directory, Member};

use crate::auth::certificate::public_key_bytes;
use crate::auth::identity::Identity;
use crate::state::{NodeId, NodeStatus, State};

/// Each link measures its way to all relays, and tries all of them to open a connection.
const RELAYS_MAX: usize = 3;
/// Most members that a node behind NAT gets to know when it joins.
const CONTACTS_MAX: usize = 16;

/// The relays are the oldest nodes that have an address and are not down.
pub fn of(state: &State) -> Directory {
    let able = state.nodes().filter(|node| node.address.is_some() && node.link_key.is_some());
    let ranked: BTreeSet<_> = able.map(|node| (node.offer.status == NodeStatus::Down, node.id)).collect();
    let relays: Vec<NodeId> = ranked.into_iter().take(RELAYS_MAX).map(|(_, node)| node).collect();
    let members = state.nodes().filter_map(|node| {
        let key = public_key_bytes(node.link_key.as_deref()?)?;
        Some((node.id, Member { key, address: node.address, relays: relays.contains(&node.id) }))
    });
    let tunnel_port = state.mesh().map(|it| if it.encrypted { it.wireguard_port } else { it.vxlan_port });
    Directory { members: members.collect(), tunnel_port }
}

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
    let relays = answered.filter(|(_, it)| it.relays).filter_map(|(node, it)| Some((*node, it.address?)));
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
