//! Ports to which one network may connect in another one.

use std::collections::BTreeMap;

use blixard_netd_api::routing::{Access, PortRange};

use super::{Firewall, INET, Set, bridge_name, protocol_number};

/// The low bits of a port, in which those of one element of the set `open_blocks` differ.
pub(super) const BLOCK: u16 = 0xff;

/// The same ports as sorted ranges that neither overlap nor touch. The kernel refuses overlapping elements.
pub fn merged(ranges: impl IntoIterator<Item = PortRange>) -> Vec<PortRange> {
    let mut ranges: Vec<PortRange> = ranges.into_iter().filter(|range| range.first <= range.last).collect();
    ranges.sort();
    ranges.dedup_by(|next, kept| {
        let joins = next.protocol == kept.protocol && next.first <= kept.last.saturating_add(1);
        if joins {
            kept.last = kept.last.max(next.last);
        }
        joins
    });
    ranges
}

/// The [`merged`] ports to which each network may connect.
pub fn ports_by_network(allowed: &[Access]) -> BTreeMap<String, Vec<PortRange>> {
    let mut ports: BTreeMap<&String, Vec<PortRange>> = BTreeMap::new();
    for access in allowed {
        ports.entry(&access.from).or_default().extend(&access.ports);
    }
    ports.into_iter().map(|(from, ranges)| (from.clone(), merged(ranges))).collect()
}

impl Firewall {
    /// A range becomes single ports and aligned blocks, because the kernel may refuse the rule that nft 1.0.6
    /// makes for a set with both protocols and ranges.
    pub(super) fn access_sets(&self) -> [Set; 3] {
        const KIND: &str = "type devgroup . devgroup . inet_proto . inet_service";
        let mut callers = Set::new(INET, "callers", "type devgroup . devgroup");
        let mut ports = Set::new(INET, "open_ports", KIND);
        let mut blocks = Set::new(INET, "open_blocks", KIND);
        for network in self.networks.values() {
            for (from, ranges) in &network.allowed_ports {
                let Some(from) = self.networks.get(&bridge_name(from)) else { continue };
                let pair = format!("{} . {}", from.group, network.group);
                callers.add(&pair);
                for range in ranges {
                    let mut next = Some(range.first);
                    while let Some(port) = next.filter(|port| *port <= range.last) {
                        let is_block = port & BLOCK == 0 && port | BLOCK <= range.last;
                        let (set, last) =
                            if is_block { (&mut blocks, port | BLOCK) } else { (&mut ports, port) };
                        set.add(format_args!("{pair} . {} . {port}", protocol_number(range.protocol)));
                        next = last.checked_add(1);
                    }
                }
            }
        }
        [callers, ports, blocks]
    }
}
