//! The marks, routing rules and chains that follow from the operator's rules. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use blixard_netd_api::Subnet;

use crate::mesh::{MAIN, Marks, RULE_NEARBY, Rule, WAYS_MAX, first_address};
use crate::table::Item;
use crate::transit::element;

/// The first chain comes after the translation of destinations, and before the reverse path filters of other
/// programs. The mark is gone before their rules for forwarded packets.
const CHAINS: &str = r#"
  map senders4 { type ipv4_addr : mark; }
  map senders6 { type ipv6_addr : mark; }
  map held4 { type ipv4_addr : mark; }
  map held6 { type ipv6_addr : mark; }
  chain prerouting {
    type filter hook prerouting priority -99; policy accept;
    # The mesh or another program has chosen a way.
    meta mark != 0 accept
    iifname "bx*" goto from_guest
    ct status dnat ct direction original fib daddr oifname "bx*" goto called
    # The uplink answers ARP for pool addresses too, so their packets may meet its reverse path filter.
    ct direction reply goto calling
  }
  chain from_guest {
    ct direction reply ct status dnat goto called
    ct direction reply accept
    ct status & confirmed == 0 meta mark set ip saddr map @senders4
    ct status & confirmed == 0 meta mark set ip6 saddr map @senders6
    goto calling
  }
  # A connection that is older than the pool address keeps its way.
  chain calling {
    ct status snat meta mark set ct reply ip daddr map @held4
    ct status snat meta mark set ct reply ip6 daddr map @held6
  }
  chain forward {
    type filter hook forward priority -151; policy accept;
    meta mark $marks meta mark set 0
  }
  chain called {
    $called
  }
"#;

/// Whether it has the form of one of [`Ways::rules`], also with another mask for marks.
pub fn has_our_form(rule: &Rule) -> bool {
    let Rule { is_ipv6, to, .. } = *rule;
    let to_guests = Rule { is_ipv6, priority: RULE_NEARBY, to, table: MAIN, ..Rule::default() };
    Marks::is_of_way(rule.mark, rule.mask) || (to.is_some() && *rule == to_guests)
}

/// A rule of the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source {
    pub from: Subnet,
    pub priority: u32,
    pub table: u32,
}

/// Ranges of addresses that the same rules apply to. Each has a mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ways {
    sources: Vec<Source>,
    marks: Marks,
    /// The ranges with their marks, the smallest first.
    ranges: Vec<(Subnet, u32)>,
}

impl Ways {
    pub fn new(sources: &[Source], marks: Marks) -> Self {
        let ranges: BTreeSet<_> =
            sources.iter().map(|it| (Reverse(it.from.prefix), it.from.gateway)).collect();
        let marked =
            |((Reverse(prefix), gateway), number)| (Subnet { gateway, prefix }, marks.of_way(number));
        Self {
            sources: sources.into(),
            marks,
            ranges: ranges.into_iter().zip(0..WAYS_MAX).map(marked).collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The mark for packets that will have this sender.
    pub fn mark(&self, address: IpAddr) -> Option<u32> {
        self.ranges.iter().find(|(range, _)| range.contains(address)).map(|(_, mark)| *mark)
    }

    /// A copy has the priority of its original, so other rules stay before or behind it. But it never comes
    /// before the routes to VMs. The subnets of `guests` need these for every sender, also without a mark:
    /// the check of a guest's own address looks up the reverse path.
    pub fn rules(&self, guests: impl Iterator<Item = Subnet>) -> BTreeSet<Rule> {
        let to_guests = |subnet: Subnet| {
            let (is_ipv6, to) = (subnet.gateway.is_ipv6(), Some((first_address(subnet), subnet.prefix)));
            Rule { is_ipv6, priority: RULE_NEARBY, to, table: MAIN, ..Rule::default() }
        };
        let has_family = |rule: &Rule| self.ranges.iter().any(|(it, _)| it.gateway.is_ipv6() == rule.is_ipv6);
        let mut rules: BTreeSet<Rule> = guests.map(to_guests).filter(has_family).collect();
        for &(range, mark) in &self.ranges {
            let is_ipv6 = range.gateway.is_ipv6();
            let rule = Rule { is_ipv6, mark, mask: self.marks.mask(), ..Rule::default() };
            let mut priority = RULE_NEARBY;
            rules.insert(Rule { priority, table: MAIN, skips_default: true, ..rule.clone() });
            let covers = |it: &&Source| it.from.prefix <= range.prefix && it.from.contains(range.gateway);
            for source in self.sources.iter().filter(covers) {
                priority = source.priority.max(priority.saturating_add(1));
                rules.insert(Rule { priority, table: source.table, ..rule.clone() });
            }
        }
        rules
    }

    /// The sets and chains of the table.
    pub fn definition(&self) -> String {
        if self.is_empty() {
            return String::new();
        }
        let marks: Vec<String> = self.ranges.iter().map(|(_, mark)| mark.to_string()).collect();
        let line = |(range, mark): &(Subnet, u32)| {
            let ip = if range.gateway.is_ipv4() { "ip" } else { "ip6" };
            format!("ct original {ip} daddr {range} meta mark set {mark} accept\n")
        };
        let called: String = self.ranges.iter().map(line).collect();
        CHAINS.replace("$marks", &format!("{{ {} }}", marks.join(", "))).replace("$called", &called)
    }

    /// The elements for VMs that send from a pool address.
    pub fn senders(&self, senders: &BTreeMap<IpAddr, IpAddr>) -> Vec<Item> {
        let items = |(vm, held): (&IpAddr, &IpAddr)| {
            let mark = self.mark(*held)?;
            Some(
                [("senders", *vm), ("held", *held)]
                    .map(|(map, key)| element(map, key, format!("{key} : {mark}"))),
            )
        };
        senders.iter().filter_map(items).flatten().collect()
    }
}
