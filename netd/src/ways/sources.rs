//! Reads the routing rules that choose a table by the sender's address, and netd's copies of them.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use blixard_netd_api::Subnet;
use nix::libc::{RT_TABLE_LOCAL, RTM_GETRULE, RTPROT_KERNEL};

use super::plan::{Source, has_our_form};
use crate::mesh::netlink::{Netlink, ROUTE};
use crate::mesh::{Rule, Slot, first_address, wire};
use crate::message::{ALL, attribute, attributes};

// From linux/fib_rules.h.
const FRA_SRC: u16 = 2;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_PROTOCOL: u16 = 21;
const FIB_RULE_INVERT: u32 = 2;
/// FRA_SRC, FRA_IIFNAME, FRA_PRIORITY, FRA_SUPPRESS_PREFIXLEN, FRA_TABLE, FRA_PAD and FRA_PROTOCOL. Any other
/// attribute limits a rule to some packets of its senders.
const PLAIN: [u16; 7] = [FRA_SRC, 3, 6, FRA_SUPPRESS_PREFIXLEN, 15, 18, FRA_PROTOCOL];

/// The rules of the operator in the order in which the kernel tries them, and those of netd.
pub fn read() -> io::Result<(Vec<Source>, BTreeSet<Rule>)> {
    let (mut sources, mut own) = (Vec::new(), BTreeSet::new());
    Netlink::connect(ROUTE)?.ask(RTM_GETRULE, ALL, &[0; wire::HEAD], |message| {
        let Some((Slot::Rule(rule), _)) = wire::read(message, 0) else { return };
        match senders(message.content) {
            // The input `lo` means packets of the host itself, which is what those of VMs look like.
            Some(from) if ["", "lo"].contains(&rule.input.as_str()) => {
                let source = Source { from, priority: rule.priority, table: rule.table };
                sources.extend((rule.table != u32::from(RT_TABLE_LOCAL)).then_some(source));
            }
            _ if has_our_form(&rule) && has_our_protocol(message.content) => _ = own.insert(*rule),
            _ => {}
        }
    })?;
    Ok((sources, own))
}

/// netd gives its rules the protocol of the kernel. `ip rule` and network managers give theirs another one.
fn has_our_protocol(content: &[u8]) -> bool {
    let protocol = content.get(wire::HEAD..).and_then(|rest| attribute(rest, FRA_PROTOCOL));
    protocol.is_some_and(|protocol| protocol == [RTPROT_KERNEL])
}

/// The addresses for all of whose packets a rule looks into a table.
fn senders(content: &[u8]) -> Option<Subnet> {
    let (head, rest) = content.split_first_chunk::<{ wire::HEAD }>()?;
    // `struct fib_rule_hdr` has the lengths of destination and source, the type of service, and the action 1.
    let [_, 0, prefix @ 1..=128, 0, _, _, _, 1, flags @ ..] = *head else { return None };
    let is_plain = u32::from_ne_bytes(flags) & FIB_RULE_INVERT == 0
        && attributes(rest).all(|(kind, _)| PLAIN.contains(&kind))
        && attribute(rest, FRA_SUPPRESS_PREFIXLEN).is_none_or(|length| length == [0xff; 4]);
    let bytes = attribute(rest, FRA_SRC).filter(|_| is_plain)?;
    let address =
        <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(bytes).map(IpAddr::from));
    Some(Subnet { gateway: first_address(Subnet { gateway: address.ok()?, prefix }), prefix })
}
