//! Names the cause of a broken path and the next step, from what has arrived at both ends. Pure.

use std::net::IpAddr;

use blixard_netd_api::linked::{DIRECT_PORT, RELAY_PORT, is_linked};
use blixard_netd_api::routing::{MeshSpec, PROBE_PORT, VXLAN_DEVICE};
use serde::{Deserialize, Serialize};

use super::probe::Outcome;

/// The most that a node has received from another one. Nodes of different versions exchange it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Received {
    Nothing,
    /// Packets of WireGuard, but no probe. This is also the good direction of a path that works in only one,
    /// because a handshake needs both.
    Encrypted,
    Small,
    Large,
}

/// One end of a path.
#[derive(Clone, Copy)]
pub struct End<'a> {
    pub name: &'a str,
    pub endpoint: IpAddr,
    pub received: Received,
}

/// The next step if a host behind NAT is not reached.
pub fn check_links() -> String {
    format!(
        "allow TCP port {RELAY_PORT} and UDP ports {RELAY_PORT} and {DIRECT_PORT} on the hosts that have an \
         address, and check `systemctl status blixard-link.socket blixard-link` on all hosts"
    )
}

/// The cause of a probe's failure, and the next step.
pub fn diagnose(mesh: &MeshSpec, here: End<'_>, there: End<'_>, outcome: Outcome) -> (String, String) {
    let (from, to) = if there.received <= here.received { (here, there) } else { (there, here) };
    let is_mutual = from.received == to.received;
    let way = |from: &str, to: &str| {
        if is_mutual { format!("between {from} and {to}") } else { format!("from {from} to {to}") }
    };
    let (nodes, hosts) = (way(from.name, to.name), way(&from.endpoint.to_string(), &to.endpoint.to_string()));
    let port = if mesh.encrypted { mesh.wireguard_port } else { mesh.vxlan_port };
    let probes = format!("TCP and UDP port {PROBE_PORT} on {VXLAN_DEVICE}");
    match to.received {
        // The link splits large packets, and passes them all over the same connection.
        Received::Nothing | Received::Small if is_linked(there.endpoint) => {
            (format!("packets are lost {nodes}, on the way through blixard-link"), check_links())
        }
        Received::Nothing => {
            let other = if is_mutual { " in either direction" } else { "; the other direction works" };
            // Without WireGuard's counters, dropped probes look like a blocked tunnel.
            let also =
                if mesh.encrypted { String::new() } else { format!(". Hosts must also accept {probes}") };
            (
                format!("no packet gets through {nodes}{other}"),
                format!("allow UDP port {port} {hosts} in all firewalls and security groups{also}"),
            )
        }
        Received::Encrypted => (
            format!("WireGuard's packets get through {nodes}, but the probes inside them do not"),
            format!("let the hosts' firewalls accept UDP port {} on bxw, and {probes}", mesh.vxlan_port),
        ),
        Received::Small if outcome == Outcome::OnlyTcp => (
            format!("packets of 1500 bytes are lost {nodes}; small ones and TCP get through"),
            format!("allow IP fragments {hosts}, or raise the MTU of that network to at least 1630"),
        ),
        Received::Small => (
            format!("large packets are lost {nodes}, so TCP hangs; small ones get through"),
            format!("lower the MTU of the hosts' network cards to what the network carries {hosts}"),
        ),
        Received::Large => (
            format!("UDP gets through {nodes}, but TCP does not"),
            format!(
                "let both hosts accept {probes}. If they do, try on both: ethtool -K {VXLAN_DEVICE} \
                 tx-checksum-ip-generic off"
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::Received::{Encrypted, Large, Nothing, Small};
    use super::*;

    #[test]
    fn the_worse_direction_names_the_cause() {
        let end = |name, last: u8, received| End { name, endpoint: [192, 0, 2, last].into(), received };
        let mesh = MeshSpec {
            index: 1,
            endpoint: [192, 0, 2, 1].into(),
            range: Ipv4Addr::new(10, 47, 192, 0),
            range6: Ipv6Addr::UNSPECIFIED,
            encrypted: true,
            vxlan_port: 7,
            wireguard_port: 8,
        };
        for (at_a, at_b, outcome, cause, step) in [
            (Encrypted, Nothing, Outcome::Fails, "from a to b;", "port 8 from 192.0.2.1 to 192.0.2.2"),
            (Nothing, Large, Outcome::Fails, "from b to a;", "port 8 from 192.0.2.2 to 192.0.2.1"),
            (Nothing, Nothing, Outcome::Fails, "either direction", "port 8 between"),
            (Large, Encrypted, Outcome::Fails, "from a to b, but the probes", "port 7 on bxw"),
            (Small, Large, Outcome::OnlyTcp, "1500 bytes are lost from b to a", "fragments"),
            (Small, Small, Outcome::Fails, "TCP hangs", "lower the MTU"),
            (Large, Large, Outcome::Fails, "TCP does not", "ethtool"),
        ] {
            let (found, fix) = diagnose(&mesh, end("a", 1, at_a), end("b", 2, at_b), outcome);
            assert!(found.contains(cause) && fix.contains(step), "{found}: {fix}");
        }
    }
}
