//! Derives from the state how the links of members reach each other, and chooses the relays. Pure.

use std::collections::BTreeSet;

use blixard_link_api::{Directory, Member};

use crate::auth::certificate::public_key_bytes;
use crate::state::{NodeId, NodeStatus, State};

/// Each link measures its way to all relays, and tries all of them to open a connection.
const RELAYS_MAX: usize = 3;

/// The relays are the oldest nodes that have an address and are not down.
pub fn directory(state: &State) -> Directory {
    let able = state.nodes().filter(|node| node.address.is_some() && node.link_key.is_some());
    let ranked: BTreeSet<_> = able.map(|node| (node.offer.status == NodeStatus::Down, node.id)).collect();
    let relays: Vec<NodeId> = ranked.into_iter().take(RELAYS_MAX).map(|(_, node)| node).collect();
    let members = state.nodes().filter_map(|node| {
        let key = public_key_bytes(node.link_key.as_deref()?)?;
        Some((node.id.0, Member { key, address: node.address, relays: relays.contains(&node.id) }))
    });
    let tunnel_port = state.mesh().map(|it| if it.encrypted { it.wireguard_port } else { it.vxlan_port });
    Directory { members: members.collect(), tunnel_port }
}
