//! Sends what VMs send from an address of the host the way that the operator has chosen for that address.
//!
//! A host with several uplinks or VLANs has rules such as `from ADDRESS lookup TABLE`. They miss the packets
//! of VMs, which get that address only after they were routed. So the packet filter marks those packets, and
//! each such rule gets a copy for the mark.

mod plan;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_util::errors::chain;

use self::plan::{Source, Ways};
use crate::error::ChangeError;
use crate::mesh::{Rule, Slot, Tables, Value, refused};
use crate::turn::locked;
use crate::{Node, sysctl};

const TABLE: &str = "blixard_ways";
/// Time between two looks at the rules.
const LOOK_PAUSE: Duration = Duration::from_secs(1);

/// What the table was written for: the ways, and the pool address of each VM that has one.
type Written = Option<(Ways, BTreeMap<IpAddr, IpAddr>)>;

impl Node {
    fn follow_ways(
        &self,
        sources: &[Source],
        found: &BTreeSet<Rule>,
        written: &mut Written,
    ) -> Result<(), ChangeError> {
        let transit = self.transit.borrow();
        let has_networks = self.filter.look(|firewall| !firewall.is_empty());
        // A netd that has just started leaves what it finds until it knows whether there are VMs.
        let Some(is_needed) = transit.has_frontends().then_some(true).or(has_networks) else { return Ok(()) };
        let ways = Ways::new(if is_needed { sources } else { &[] }, self.marks);
        if ways.is_empty() && found.is_empty() && written.is_none() {
            return Ok(());
        }
        let rules = ways.rules(self.subnets.borrow().values().flatten().copied());
        write_rules(found, &rules).map_err(refused("copy the routing rules for own addresses"))?;
        let senders = if ways.is_empty() { BTreeMap::new() } else { transit.senders().clone() };
        let wanted = (ways, senders);
        if written.as_ref() != Some(&wanted) {
            self.filter.edit(TABLE, |table| {
                table.define(wanted.0.definition());
                table.put("senders", wanted.0.senders(&wanted.1));
            })?;
        }
        self.check_senders_by_mark(&written.insert(wanted).0)
    }

    /// A strict reverse path filter would look for the client of a published port by the default route.
    fn check_senders_by_mark(&self, ways: &Ways) -> Result<(), ChangeError> {
        if ways.is_empty() {
            return Ok(());
        }
        let mut own = self.links.addresses()?;
        // Pool addresses are never preferred. There may be thousands, and their devices filter loosely.
        own.retain(|it| it.subnet.gateway.is_ipv4() && it.is_preferred());
        own.retain(|it| ways.mark(it.subnet.gateway).is_some());
        for index in own.iter().map(|it| it.index).collect::<BTreeSet<_>>() {
            self.links.find_index(index)?.map_or(Ok(()), |link| sysctl::check_senders_by_mark(&link.name))?;
        }
        Ok(())
    }
}

fn write_rules(found: &BTreeSet<Rule>, wanted: &BTreeSet<Rule>) -> io::Result<()> {
    if found == wanted {
        return Ok(());
    }
    let (mut tables, slot) = (Tables::connect(None)?, |rule: &Rule| Slot::Rule(Box::new(rule.clone())));
    // The order of a set is that of priorities. No copy may exist without the rule that comes before it.
    let old: Vec<&Rule> = found.difference(wanted).collect();
    old.into_iter().rev().try_for_each(|old| tables.write(&slot(old), None))?;
    wanted.difference(found).try_for_each(|new| tables.write(&slot(new), Some(Value::Present)))
}

/// Only this thread changes the copies, so no request need wait while it lists the rules.
fn look(node: &Mutex<Node>, written: &mut Written) -> Result<(), ChangeError> {
    let (sources, found) = sources::read().map_err(refused("list the routing rules"))?;
    locked(node, |node| node.follow_ways(&sources, &found, written))
}

/// Starts a thread that follows the rules of the operator.
pub fn follow(node: &Arc<Mutex<Node>>) {
    let (node, mut written, mut logged) = (Arc::clone(node), None, None);
    let started = std::thread::Builder::new().name("ways".into()).spawn(move || {
        loop {
            std::thread::sleep(LOOK_PAUSE);
            let problem = look(&node, &mut written).err().map(|it| chain(&it));
            if let Some(error) = problem.as_ref().filter(|_| problem != logged) {
                tracing::warn!(error, "VMs may answer over the wrong interface of this host");
            }
            logged = problem;
        }
    });
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start the thread that follows the routing rules");
    }
}
