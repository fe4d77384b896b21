//! Chooses the first settings of the mesh, and checks new ones against the hosts.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use blixard_netd_api::routing::MESH_PREFIX;
use blixard_netd_api::{Protocol, Subnet, listening};
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::mesh::MeshRecord;
use crate::state::network::{overlap, show};
use crate::subnet;

/// The usual ports of VXLAN and WireGuard belong to Docker Swarm and to the VPNs of users.
const FIRST_PORT: u16 = 4797;
/// Linux takes the ports of outgoing connections from above this one.
pub const LAST_PORT: u16 = 32_767;
/// The first two bytes of the ranges that are tried, in this order. Each range is the end of such a block,
/// because users who choose subnets begin at the front.
const BLOCKS: [[u8; 2]; 6] = [[10, 47], [10, 39], [10, 29], [172, 16], [100, 78], [198, 19]];

/// What of a host the tunnels must fit.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HostFacts {
    /// Name of its node.
    pub name: String,
    /// Its addresses and routes, except those of Blixard.
    subnets: Vec<Subnet>,
    /// The UDP ports on which something listens.
    ports: BTreeSet<u16>,
    /// Whether its kernel lacks WireGuard. Absent: its netd has not said so.
    lacks_wireguard: Option<bool>,
}

impl HostFacts {
    /// Reads those of this host. What cannot be read counts as free.
    pub fn read(name: &str, lacks_wireguard: Option<bool>) -> Self {
        let sockets = listening::read().unwrap_or_default().into_iter();
        let ports = sockets.filter(|socket| socket.protocol == Protocol::Udp).map(|socket| socket.port);
        Self { name: name.to_owned(), subnets: subnet::foreign(), ports: ports.collect(), lacks_wireguard }
    }

    fn overlapping(&self, range: Subnet) -> Option<Subnet> {
        self.subnets.iter().copied().find(|own| overlap(*own, range))
    }

    /// Why this change cannot work on this host, and the next step.
    pub fn objection(&self, from: Option<MeshRecord>, to: &MeshRecord) -> Option<(String, &'static str)> {
        let (name, [range, _]) = (&self.name, to.subnets());
        if let Some(own) = self.overlapping(range).filter(|_| from.is_none_or(|from| from.range != to.range))
        {
            let text =
                format!("{} overlaps with the address or route {} of node {name}", show(range), show(own));
            return Some((text, "name another range"));
        }
        let wireguard = |mesh: &MeshRecord| mesh.encrypted.then_some(mesh.wireguard_port);
        let before = from.map_or([None; 2], |from| [Some(from.vxlan_port), wireguard(&from)]);
        let new =
            [Some(to.vxlan_port), wireguard(to)].into_iter().zip(before).filter(|(new, old)| new != old);
        if let Some(port) = new.filter_map(|(new, _)| new).find(|port| self.ports.contains(port)) {
            return Some((format!("the port {port}/udp is in use on node {name}"), "name another port"));
        }
        None
    }

    /// Why this host cannot begin to encrypt, and the next step.
    pub fn objection_to_encryption(&self) -> Option<(String, &'static str)> {
        match self.lacks_wireguard {
            Some(false) => None,
            Some(true) => Some((
                format!("the kernel of node {} has no WireGuard", self.name),
                "install a kernel with the module wireguard there, or remove the node",
            )),
            None => Some((
                format!("it is unknown whether node {} has WireGuard", self.name),
                "check that blixard-agent and blixard-netd run there, then try again",
            )),
        }
    }
}

/// Encrypted tunnels with free ports, and with `range` or a free one. `None` if nothing is free.
pub fn first_settings(state: &State, hosts: &[HostFacts], range: Option<Ipv4Addr>) -> Option<MeshRecord> {
    let is_free = |first: &Ipv4Addr| {
        let range = Subnet { gateway: (*first).into(), prefix: MESH_PREFIX };
        state.user_of_addresses(range).is_none() && hosts.iter().all(|host| host.overlapping(range).is_none())
    };
    let range =
        range.or_else(|| BLOCKS.into_iter().map(|[a, b]| Ipv4Addr::new(a, b, 192, 0)).find(is_free))?;
    let mut ports = (FIRST_PORT..=LAST_PORT)
        .filter(|port| !state.publishes_udp(*port) && hosts.iter().all(|host| !host.ports.contains(port)));
    let IpAddr::V6(random) = subnet::random_v6().gateway else { return None };
    let range6 = Ipv6Addr::from_bits(random.to_bits() & !u128::from(u64::MAX));
    Some(MeshRecord {
        range,
        range6,
        encrypted: true,
        vxlan_port: ports.next()?,
        wireguard_port: ports.next()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::testing::Cluster;

    #[test]
    fn the_first_settings_avoid_what_any_host_uses_and_a_change_to_that_is_refused() {
        let state = Cluster::new(16).state;
        let usual = first_settings(&state, &[], None).unwrap();
        assert_eq!((usual.range, usual.ports()), (Ipv4Addr::new(10, 47, 192, 0), [4797, 4798]));
        let subnets = vec![Subnet { gateway: [10, 0, 0, 0].into(), prefix: 8 }];
        let hosts =
            [HostFacts::default(), HostFacts { subnets, ports: [4798].into(), ..HostFacts::default() }];
        let chosen = first_settings(&state, &hosts, None).unwrap();
        assert_eq!((chosen.range, chosen.ports()), (Ipv4Addr::new(172, 16, 192, 0), [4797, 4799]));

        let objection =
            |from, to| hosts[1].objection(Some(from), &to).map(|(text, _)| text).unwrap_or_default();
        assert!(objection(chosen, usual).contains("10.0.0.0/8"));
        assert!(objection(MeshRecord { encrypted: false, ..usual }, usual).contains("4798/udp"));
        assert_eq!(objection(usual, usual), "", "the tunnels themselves use these");
    }
}
