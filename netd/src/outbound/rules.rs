//! The text of the table for outbound rules. Pure.
//!
//! Each of the two lists of a nic leads to a chain, which nics with the same list share. Every packet is
//! checked, not only the first one. So a connection ends when its rule goes, and an entry that an earlier VM
//! has left in the table of connections opens nothing. Comments hold what `read` needs.
//!
//! A rule that names something nearby gives the packet the priority [`OPENED`]. An isolated nic needs that
//! for hosts, their subnets and private ranges. An allowed domain does not give it, because its owner chooses
//! the addresses.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use blixard_netd_api::{NAMES_ADDRESS, NAMES_PORT, NicId};
use blixard_vmm_api::outbound::{Outbound, PRIVATE, Ports, Rule, Target};

use super::limits::Limits;
use crate::firewall::OPENED;
use crate::mesh::{Marks, SEEN};
use crate::table::Item;

/// The maps for the rules of the project and of the VM. Names of their sets and chains begin with these.
pub const LISTS: [&str; 2] = ["project", "own"];

/// The set of the nics that open no connections to other guests.
pub const ISOLATED: &str = "isolated";

const COMMON: &str = r#"
  set limited { type ifname; }
  set isolated { type ifname; }
  # The addresses of this host to which isolated nics send.
  set local4 { type ipv4_addr; size 65535; flags dynamic,timeout; timeout 1m; }
  set local6 { type ipv6_addr; size 65535; flags dynamic,timeout; timeout 1m; }
  set fresh4 { type ifname . ipv4_addr; }
  set fresh6 { type ifname . ipv6_addr; }
  set hosts4 { type ipv4_addr; }
  set hosts6 { type ipv6_addr; }
  set published_tcp { type inet_service; }
  set published_udp { type inet_service; }
  chain refuse {
    meta l4proto 6 reject with tcp reset
    reject with icmpx type admin-prohibited
  }
  chain check {
    ct state invalid,untracked drop
    ct state established ct direction reply accept
    # A guest can send an ICMP error about the connection of any client.
    ct direction reply drop
    iifname vmap @project
    iifname vmap @own
  }
  chain to_host {
    ip daddr NAMES_ADDRESS meta l4proto { 6, 17 } th dport NAMES_PORT accept
    icmpv6 type nd-neighbor-solicit accept
    goto check
  }
  chain forwarded {
    # The VM has opened this connection on its former host, which passes it on.
    oifname "bxm" ct mark & FLAG == FLAG goto check
    iifname @isolated oifname "bx*" ct status dnat ct direction original jump only_published
    oifname "bx*" accept
    jump check
    meta priority OPENED meta priority set none accept
    iifname != @isolated accept
    ip daddr @hosts4 goto other_host
    ip6 daddr @hosts6 goto other_host
    ip daddr { PRIVATE4 } goto refuse
    ip6 daddr { PRIVATE6 } goto refuse
    goto lan
  }
  chain other_host {
    tcp dport @published_tcp accept
    udp dport @published_udp accept
    ct state new goto refuse
    # A netd that has just started may not know all published ports yet.
    drop
  }
  # A service is translated too, and its address may have a route to the LAN instead of one to the guests.
  chain only_published {
    ct original ip daddr @local4 return
    ct original ip6 daddr @local6 return
    drop
  }
  chain to_neighbour {
    ct state established ct direction reply accept
    # The host answers solicitations itself.
    icmpv6 type nd-neighbor-solicit accept
    ct state new goto refuse
    # A reset would end the connections of a nic that is isolated only until netd has its rules again.
    drop
  }
  # After this priority, a packet to a published port or a service looks like any other between guests.
  chain prerouting {
    type filter hook prerouting priority -140; policy accept;
    iifname @isolated fib daddr type local update @local4 { ip daddr }
    iifname @isolated fib daddr type local update @local6 { ip6 daddr }
    iifname @limited fib daddr type local goto to_host
    iifname @isolated fib daddr oifname "bx*" goto to_neighbour
  }
  # The policies of `backstop.rs` block unmarked packets from the addresses of these nics. Such an address is
  # also the sender of the host's neighbour advertisements, and of a VM that has moved to another host.
  chain marking {
    type filter hook prerouting priority 301; policy accept;
    iifname @limited goto seen
    iifname "bxm" goto seen
    icmpv6 type nd-neighbor-advert iifname "bx*" goto seen
  }
  # Any mark passes the policies. Another program's mark must stay, for that program's routing rules.
  chain seen {
    meta mark 0 meta mark set SEEN
  }
  chain input {
    type filter hook input priority -10; policy accept;
    iifname @limited jump to_host
    # Packets to published ports do not get here.
    meta priority OPENED accept
    iifname @isolated goto refuse
  }
  chain forward {
    type filter hook forward priority -10; policy accept;
    meta priority OPENED meta priority set none
    meta mark SEEN iifname "bx*" meta mark set 0
    iifname @limited goto forwarded
  }
"#;

const OF_LIST: &str = r"
  map LIST { type ifname : verdict; }
  set LIST_all4 { type ifname . ipv4_addr; }
  set LIST_all6 { type ifname . ipv6_addr; }
  set LIST_ports4 { type ifname . ipv4_addr . inet_proto . inet_service; }
  set LIST_ports6 { type ifname . ipv6_addr . inet_proto . inet_service; }
  chain LIST_names {
    # The owner of a name chooses its addresses, so they must not lead to the host.
    fib daddr type != unicast goto refuse
    ct state new iifname . ip daddr != @fresh4 goto refuse
    ct state new iifname . ip6 daddr != @fresh6 goto refuse
    iifname . ip daddr @LIST_all4 return
    iifname . ip6 daddr @LIST_all6 return
    iifname . ip daddr . meta l4proto . th dport @LIST_ports4 return
    iifname . ip6 daddr . meta l4proto . th dport @LIST_ports6 return
    goto refuse
  }
";

/// The sets and chains that do not depend on nics.
pub fn definition(marks: Marks) -> String {
    let common =
        COMMON.replace("NAMES_ADDRESS", &NAMES_ADDRESS.to_string()).replace("SEEN", &SEEN.to_string());
    let private = |is_v4: bool| {
        let ranges = PRIVATE.iter().filter(|range| range.address.is_ipv4() == is_v4);
        ranges.map(ToString::to_string).collect::<Vec<_>>().join(", ")
    };
    let common = common.replace("PRIVATE4", &private(true)).replace("PRIVATE6", &private(false));
    let common = common.replace("FLAG", &marks.flag().to_string()).replace("OPENED", OPENED);
    LISTS.map(|list| OF_LIST.replace("LIST", list)).concat()
        + &common.replace("NAMES_PORT", &NAMES_PORT.to_string())
}

/// What the rules of a nic add. With a secret `hasher`, users cannot choose the chain of another project.
pub fn of_nic(id: &NicId, outbound: &Outbound, hasher: &RandomState) -> Vec<Item> {
    let member = |set| Item::element(set, format!("\"{id}\""));
    let isolation = outbound.isolated.then(|| [member("limited"), member(ISOLATED)]);
    let items = lists(outbound).flat_map(|(list, rules)| {
        let name = format!("{list}_{:016x}", hasher.hash_one(rules));
        [
            member("limited"),
            Item::element(list, format!("\"{id}\" : jump {name}")),
            Item::Chain { name, rules: chain(list, rules) },
        ]
    });
    items.chain(isolation.into_iter().flatten()).collect()
}

/// What an address from an answer adds.
pub fn of_address(id: &NicId, limits: &Limits, address: IpAddr) -> Vec<Item> {
    let Some(learned) = limits.learned.get(&address) else { return Vec::new() };
    let (key, family) = (format!("\"{id}\" . {address}"), crate::transit::version(address));
    let mut comments = BTreeMap::new();
    if learned.is_fresh {
        comments.insert((format!("fresh{family}"), key.clone()), learned.until.to_string());
    }
    for (list, rules) in lists(&limits.rules) {
        for rule in rules {
            let Some(domain) = learned.domains.iter().find(|domain| rule.matches(domain)) else { continue };
            let element = match rule.ports {
                Some(it) => {
                    (format!("{list}_ports{family}"), format!("{key} . {} . {}", protocol(it), it.first))
                }
                None => (format!("{list}_all{family}"), key.clone()),
            };
            comments.insert(element, domain.clone());
        }
    }
    comments
        .into_iter()
        .map(|((set, key), text)| Item::element(set, format!("{key} comment \"{text}\"")))
        .collect()
}

fn lists(outbound: &Outbound) -> impl Iterator<Item = (&'static str, &Vec<Rule>)> {
    let both = LISTS.into_iter().zip([&outbound.project, &outbound.own]);
    both.filter_map(|(list, rules)| Some((list, rules.as_ref()?)))
}

fn chain(list: &str, rules: &[Rule]) -> String {
    // No packet reaches the lines for domains.
    let (mut openings, mut ranges, mut domains) = (String::new(), String::new(), String::new());
    for rule in rules {
        let Target::Range(range) = rule.target else {
            domains.push_str(&format!("continue comment \"{rule}\"\n"));
            continue;
        };
        // Another program, such as Docker, may have translated the destination.
        let family = if range.address.is_ipv4() { "ip" } else { "ip6" };
        let mut matches = format!("ct original {family} daddr {range} ");
        if let Some(ports) = rule.ports {
            let numbers = Ports { is_udp: false, ..ports };
            matches.push_str(&format!("meta l4proto {} ct original proto-dst {numbers} ", protocol(ports)));
        }
        if range.opens_nearby() {
            openings.push_str(&format!("{matches}meta priority set {OPENED}\n"));
        }
        ranges.push_str(&format!("{matches}return comment \"{rule}\"\n"));
    }
    format!("{openings}{ranges}goto {list}_names\n{domains}")
}

fn protocol(ports: Ports) -> u8 {
    if ports.is_udp { 17 } else { 6 }
}
