//! Lets IPv6 packets pass a strict reverse path filter, such as that of firewalld.
//!
//! Such a filter wants the best route to the sender to lead over the device on which a packet arrives. So the
//! packet filter marks packets with the group of that device, and a rule for each mark finds such a route.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use crate::interface::{Link, LinkError};
use crate::link::Links;
use crate::mesh::{Marks, Rule, Slot, Tables, Value, refused};

/// The priority of the rules.
const PRIORITY: u32 = 618;
/// The table of a device has this number plus that of its mark.
const TABLES: u32 = 6_287_000;
/// Devices beyond this number get no mark.
const DEVICES_MAX: u32 = 2000;

/// Gives each device with an IPv6 address a group, a rule and a route, and removes all other rules.
pub fn ensure(links: &Links, devices: &mut BTreeMap<IpAddr, Link>, marks: Marks) -> Result<(), LinkError> {
    let mut free: BTreeMap<u32, u32> =
        (0..DEVICES_MAX).map(|number| (marks.of_lan(number), number)).collect();
    let devices = devices.iter_mut().filter(|(address, _)| address.is_ipv6());
    let numbered: Vec<_> = devices.map(|(_, device)| (free.remove(&device.group), device)).collect();
    let (mut routes, mut rules) = (Vec::new(), BTreeSet::new());
    for (number, device) in numbered {
        let Some(number) = number.or_else(|| Some(free.pop_first()?.1)) else { continue };
        let (mark, table) = (marks.of_lan(number), TABLES + number);
        if device.group != mark {
            links.set_group(device.index, &device.name, mark)?;
            device.group = mark;
        }
        let route = Slot::Route { table, to: Ipv6Addr::UNSPECIFIED.into(), prefix: 0, metric: 1 };
        routes.push((route, Value::Next { address: None, device: Some(device.index) }));
        // Filters look the sender up as if the host itself wanted to reach it.
        let (input, mask) = ("lo".into(), marks.mask());
        rules.insert(Rule { is_ipv6: true, priority: PRIORITY, input, mark, mask, table, ..Rule::default() });
    }
    write(&routes, &rules).map_err(refused("route the senders of packets to pool addresses"))
}

fn write(routes: &[(Slot, Value)], rules: &BTreeSet<Rule>) -> std::io::Result<()> {
    let mut tables = Tables::connect(None)?;
    let mut found = tables.rules()?;
    found.retain(|rule| rule.priority == PRIORITY && (TABLES..TABLES + DEVICES_MAX).contains(&rule.table));
    let slot = |rule: &Rule| Slot::Rule(Box::new(rule.clone()));
    found.difference(rules).try_for_each(|old| tables.write(&slot(old), None))?;
    // A route vanishes with its device.
    routes.iter().try_for_each(|(route, next)| tables.write(route, Some(*next)))?;
    rules.difference(&found).try_for_each(|new| tables.write(&slot(new), Some(Value::Present)))
}
