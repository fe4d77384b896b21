//! Routes, rules, neighbours and forwarding entries as messages of rtnetlink. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use blixard_netd_api::linked::{LOCAL_PORT, is_linked};
use nix::libc::{
    NDA_DST, NDA_IFINDEX, NDA_LLADDR, NDA_PORT, NTF_SELF, NUD_PERMANENT, RT_SCOPE_LINK, RT_SCOPE_NOWHERE,
    RT_SCOPE_UNIVERSE, RTA_DST, RTA_GATEWAY, RTA_OIF, RTA_PRIORITY, RTA_TABLE, RTM_DELNEIGH, RTM_DELROUTE,
    RTM_DELRULE, RTM_F_CLONED, RTM_GETNEIGH, RTM_GETROUTE, RTM_GETRULE, RTM_NEWNEIGH, RTM_NEWROUTE,
    RTM_NEWRULE, RTN_UNICAST, RTN_UNREACHABLE, RTPROT_KERNEL,
};

use super::items::{Rule, Slot, Value};
use super::netlink::{CREATE, REPLACE};
use crate::message::{Message, attribute, encode};

/// Size in bytes of `struct rtmsg`, `struct fib_rule_hdr` and `struct ndmsg`. Each begins with the family.
pub const HEAD: usize = 12;
const AF_INET: u8 = 2;
const AF_BRIDGE: u8 = 7;
const AF_INET6: u8 = 10;
const RTNH_F_ONLINK: u32 = 4;
const RTA_METRICS: u16 = 8;
const RTAX_LOCK: u16 = 1;
const RTAX_MTU: u32 = 2;
// From linux/fib_rules.h.
const FRA_DST: u16 = 1;
const FRA_IIFNAME: u16 = 3;
const FRA_GOTO: u16 = 4;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_SUPPRESS_PREFIXLEN: u16 = 14;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const FRA_PROTOCOL: u16 = 21;
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_GOTO: u8 = 2;
const FR_ACT_BLACKHOLE: u8 = 6;

/// Type and content of the requests that list all slots.
pub const LISTS: [(u16, [u8; HEAD]); 4] = [
    (RTM_GETROUTE, [0; HEAD]),
    (RTM_GETRULE, [0; HEAD]),
    (RTM_GETNEIGH, [0; HEAD]),
    (RTM_GETNEIGH, [AF_BRIDGE, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
];

/// Type, flags and content of the request that fills or empties a slot. `None` for a peer of WireGuard.
pub fn write(slot: &Slot, value: Option<Value>, vxlan: u32) -> Option<(u16, u16, Vec<u8>)> {
    let family = if slot.is_ipv6() { AF_INET6 } else { AF_INET };
    let next = |to, over| match value {
        Some(Value::Next { address, device }) => {
            [address.map(|a| ip(to, a)).unwrap_or_default(), number(over, device.unwrap_or(0))].concat()
        }
        Some(Value::Mac(mac)) => encode(NDA_LLADDR, &mac),
        _ => Vec::new(),
    };
    let neighbour = |family, flags, key: Vec<u8>| {
        let head = [&[family, 0, 0, 0][..], &vxlan.to_ne_bytes(), &NUD_PERMANENT.to_ne_bytes(), &[flags, 0]];
        (RTM_NEWNEIGH, REPLACE, RTM_DELNEIGH, vec![head.concat(), key, next(NDA_DST, NDA_IFINDEX)])
    };
    // systemd-networkd removes all routes and rules except its own and those with the kernel's protocol.
    let (new, flags, delete, content) = match slot {
        Slot::Peer(_) => return None,
        Slot::Forward(mac) => {
            let to_link = matches!(value, Some(Value::Next { address: Some(to), .. }) if is_linked(to));
            let port = if to_link { encode(NDA_PORT, &LOCAL_PORT.to_be_bytes()) } else { Vec::new() };
            neighbour(AF_BRIDGE, NTF_SELF, [encode(NDA_LLADDR, mac), port].concat())
        }
        Slot::Neighbour(address) => neighbour(family, 0, ip(NDA_DST, *address)),
        Slot::Route { table, to, prefix, metric } => {
            let (protocol, scope, kind, flags) = match value {
                Some(Value::Next { address: None, .. }) => (RTPROT_KERNEL, RT_SCOPE_LINK, RTN_UNICAST, 0),
                Some(Value::Next { .. }) => (RTPROT_KERNEL, RT_SCOPE_UNIVERSE, RTN_UNICAST, RTNH_F_ONLINK),
                Some(_) => (RTPROT_KERNEL, RT_SCOPE_UNIVERSE, RTN_UNREACHABLE, 0),
                None => (0, RT_SCOPE_NOWHERE, 0, 0),
            };
            let mut content = vec![
                vec![family, *prefix, 0, 0, 0, protocol, scope, kind],
                flags.to_ne_bytes().to_vec(),
                ip(RTA_DST, *to),
                number(RTA_TABLE, *table),
                number(RTA_PRIORITY, *metric),
                next(RTA_GATEWAY, RTA_OIF),
            ];
            // VXLAN would lower the MTU of this route, and probes would be smaller than packets of guests.
            if to.is_ipv4() && value == Some(Value::Next { address: None, device: Some(vxlan) }) {
                content.push(encode(RTA_METRICS, &number(RTAX_LOCK, 1 << RTAX_MTU)));
            }
            (RTM_NEWROUTE, REPLACE, RTM_DELROUTE, content)
        }
        Slot::Rule(rule) => {
            let action = match (rule.table, rule.goto) {
                (0, 0) => FR_ACT_BLACKHOLE,
                (_, 0) => FR_ACT_TO_TBL,
                _ => FR_ACT_GOTO,
            };
            let content = vec![
                vec![family, rule.to.map_or(0, |(_, prefix)| prefix), 0, 0, 0, 0, 0, action, 0, 0, 0, 0],
                encode(FRA_PROTOCOL, &[RTPROT_KERNEL]),
                number(FRA_PRIORITY, rule.priority),
                text(FRA_IIFNAME, &rule.input),
                number(FRA_FWMARK, rule.mark),
                number(FRA_FWMASK, rule.mask),
                number(FRA_TABLE, rule.table),
                number(FRA_GOTO, rule.goto),
                if rule.skips_default { encode(FRA_SUPPRESS_PREFIXLEN, &[0; 4]) } else { Vec::new() },
                rule.to.map(|(to, _)| ip(FRA_DST, to)).unwrap_or_default(),
            ];
            (RTM_NEWRULE, CREATE, RTM_DELRULE, content)
        }
    };
    Some(if value.is_some() { (new, flags, content.concat()) } else { (delete, 0, content.concat()) })
}

/// Reads a notification or an element of a list. Of neighbours, it reads only those of the device `vxlan`.
pub fn read(message: Message<'_>, vxlan: u32) -> Option<(Slot, Option<Value>)> {
    let (head, attributes) = message.content.split_first_chunk::<HEAD>()?;
    let [family, prefix, .., kind, _, _, _, _] = *head;
    let word = |at: usize| Some(u32::from_ne_bytes(*head.get(at..)?.first_chunk()?));
    let number = |kind| Some(u32::from_ne_bytes(*attribute(attributes, kind)?.first_chunk()?));
    let ip = |kind| {
        let bytes = attribute(attributes, kind)?;
        <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
    };
    let mac = || attribute(attributes, NDA_LLADDR)?.try_into().ok();
    let is_own = word(4) == Some(vxlan);
    let (slot, value) = match (message.kind, family) {
        (RTM_NEWROUTE | RTM_DELROUTE, AF_INET | AF_INET6) if word(8)? & RTM_F_CLONED == 0 => {
            let any =
                if family == AF_INET { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            let (table, metric) = (number(RTA_TABLE)?, number(RTA_PRIORITY).unwrap_or(0));
            let value = match kind {
                RTN_UNICAST => Value::Next { address: ip(RTA_GATEWAY), device: number(RTA_OIF) },
                RTN_UNREACHABLE => Value::Unreachable,
                _ => Value::Present,
            };
            (Slot::Route { table, to: ip(RTA_DST).unwrap_or(any), prefix, metric }, Some(value))
        }
        (RTM_NEWRULE | RTM_DELRULE, AF_INET | AF_INET6) => {
            let [priority, mark, mask, table, goto] =
                [FRA_PRIORITY, FRA_FWMARK, FRA_FWMASK, FRA_TABLE, FRA_GOTO]
                    .map(|kind| number(kind).unwrap_or(0));
            let input = attribute(attributes, FRA_IIFNAME).and_then(|name| name.strip_suffix(&[0]));
            let input = String::from_utf8_lossy(input.unwrap_or_default()).into_owned();
            let (is_ipv6, skips_default) = (family == AF_INET6, number(FRA_SUPPRESS_PREFIXLEN) == Some(0));
            let to = ip(FRA_DST).map(|to| (to, prefix));
            let rule = Rule { is_ipv6, priority, input, mark, mask, table, goto, skips_default, to };
            (Slot::Rule(Box::new(rule)), Some(Value::Present))
        }
        (RTM_NEWNEIGH | RTM_DELNEIGH, AF_BRIDGE) if is_own => {
            (Slot::Forward(mac()?), Some(Value::Next { address: ip(NDA_DST), device: number(NDA_IFINDEX) }))
        }
        (RTM_NEWNEIGH | RTM_DELNEIGH, AF_INET | AF_INET6) if is_own => {
            let state = u16::from_ne_bytes(*head.get(8..)?.first_chunk()?);
            (Slot::Neighbour(ip(NDA_DST)?), mac().filter(|_| state == NUD_PERMANENT).map(Value::Mac))
        }
        _ => return None,
    };
    Some((slot, value.filter(|_| [RTM_NEWROUTE, RTM_NEWRULE, RTM_NEWNEIGH].contains(&message.kind))))
}

fn ip(kind: u16, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => encode(kind, &address.octets()),
        IpAddr::V6(address) => encode(kind, &address.octets()),
    }
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    if value == 0 { Vec::new() } else { encode(kind, &value.to_ne_bytes()) }
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    if value.is_empty() { Vec::new() } else { encode(kind, &[value.as_bytes(), &[0]].concat()) }
}
