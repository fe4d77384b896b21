//! The check of `doctor` for the zones of the voters.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::server::Finding;
use blixard_doctor::{OK, WARNING, finding};

use crate::state::{NodeId, State};

const CHECK: &str = "zones of voters";

/// Whether the cluster outlasts the loss of any zone. A cluster in one zone has no finding.
pub(super) fn majority(state: &State, votes: impl Fn(NodeId) -> bool) -> Option<Finding> {
    let zones: BTreeSet<_> = state.nodes().map(|node| node.zone()).collect();
    let mut voters: BTreeMap<_, usize> = BTreeMap::new();
    state.nodes().filter(|node| votes(node.id)).for_each(|node| *voters.entry(node.zone()).or_default() += 1);
    let all: usize = voters.values().sum();
    let (zone, most) = voters.iter().max_by_key(|(_, count)| **count).filter(|_| zones.len() > 1)?;
    if most * 2 <= all {
        return Some(finding(CHECK, OK, format!("{all} voters in {} zones", voters.len()), None));
    }
    let found = format!(
        "{zone} has {most} of {all} voters; without it the other zones accept no changes, and freeze VMs \
         that may be started elsewhere"
    );
    let fix = match zones.len() {
        2 => "add a node in a third zone, with --label zone=NAME; voters spread by themselves",
        _ => "make the zones equally large, or look for nodes that are down or behind: blixard node ls",
    };
    Some(finding(CHECK, WARNING, found, Some(fix)))
}
