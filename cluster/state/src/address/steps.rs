//! Derives the commands that move addresses: those of the leader, and the reports of holders.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_netd_api::routing::{Key, RoutingStatus};
use serde::{Deserialize, Serialize};

use super::{AddressCommand, AddressRecord, HolderChange, HolderRecord};
use crate::{NodeId, NodeRecord, NodeStatus, State};

/// The report of a holder that learns nothing from its netd.
const SILENT: &str = "agent or netd do not confirm the address; run blixard doctor on that host";

/// How long a step must have been due without a break before it is proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delay {
    /// It is proposed at once.
    None,
    /// Until each lease that was given before has ended.
    Lease,
    /// The pause after all nodes have failed.
    Retry,
}

/// The next command about an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The address.
    pub address: IpAddr,
    /// The command.
    pub command: AddressCommand,
    /// When it is proposed.
    pub delay: Delay,
}

impl HolderRecord {
    fn step(&self, (change, delay): (HolderChange, Delay)) -> Step {
        Step {
            address: self.address,
            command: AddressCommand::Holder(self.address, self.granted, change),
            delay,
        }
    }

    /// What its node has to report. `routed` is netd's status for the routing of a revision.
    fn news(&self, routed: Option<(u64, &RoutingStatus)>) -> Option<(HolderChange, Delay)> {
        let status = |since: u64| routed.filter(|(revision, _)| *revision >= since).map(|(_, status)| status);
        let held = |since: u64| status(since)?.addresses.as_ref();
        if let Some(withdrawn) = self.withdrawn {
            if held(withdrawn).is_some_and(|held| !held.present.contains(&self.address)) {
                return Some((HolderChange::GaveUp, Delay::None));
            }
            // Agent or netd may hang. The kernel then removes the address.
            return self.endless.is_none().then_some((HolderChange::GaveUp, Delay::Lease));
        }
        if let Some(since) = self.endless.filter(|since| held(*since).is_some_and(|held| held.expire)) {
            return Some((HolderChange::Expires(since), Delay::None));
        }
        let mut problems = status(self.granted).into_iter().flat_map(|status| &status.problems);
        let (report, delay) = match problems.find(|(key, _)| *key == Key::Address(self.address)) {
            Some((_, problem)) => (Err(problem.clone()), Delay::None),
            None if held(self.granted).is_some_and(|held| held.present.contains(&self.address)) => {
                (Ok(()), Delay::None)
            }
            None => (Err(SILENT.to_owned()), Delay::Lease),
        };
        (self.report.as_ref() != Some(&report)).then_some((HolderChange::Report(report), delay))
    }
}

impl State {
    /// What a node has to report about its addresses. `routed` is netd's status for a revision.
    pub fn address_reports(&self, node: NodeId, routed: Option<(u64, &RoutingStatus)>) -> Vec<Step> {
        self.holders_on(node).filter_map(|holder| Some(holder.step(holder.news(routed)?))).collect()
    }

    /// What the leader has to do. `now_ms` is Unix time.
    pub fn address_steps(&self, now_ms: u64) -> Vec<Step> {
        let gates = if self.addresses.is_empty() { Vec::new() } else { self.gates() };
        let holders = self.holders.values();
        let mut steps: Vec<Step> =
            holders.filter_map(|it| Some(it.step(self.next_for_holder(it, &gates, now_ms)?))).collect();
        if self.holds_import() {
            return steps;
        }
        // A host may have got the address after the restored state.
        let delay = if self.is_recovering() { Delay::Lease } else { Delay::None };
        let mut load: BTreeMap<NodeId, usize> =
            gates.iter().map(|node| (node.id, self.holders_on(node.id).count())).collect();
        for record in self.addresses.values().filter(|record| !self.has_holder(record.address)) {
            let Some((_, home)) = self.address_end(&record.project, &record.target) else { continue };
            let best =
                || gates.iter().min_by_key(|node| (rank(record, node, now_ms), load.get(&node.id).copied()));
            let Some(node) = home.or_else(|| best().map(|node| node.id)) else { continue };
            *load.entry(node).or_default() += 1;
            steps.push(Step {
                address: record.address,
                command: AddressCommand::Grant(record.address, node),
                delay,
            });
        }
        steps
    }

    /// The nodes that can take the address of a service now.
    pub(super) fn gates(&self) -> Vec<&NodeRecord> {
        let up = self.nodes().filter(|node| node.offer.status == NodeStatus::Up);
        up.filter(|node| self.is_gate(node.id)).map(AsRef::as_ref).collect()
    }

    fn is_gate(&self, node: NodeId) -> bool {
        // The LAN of a host behind NAT is another one, even if it has the same addresses.
        let is_remote = self.node(node).is_some_and(|node| node.is_behind_nat());
        !self.has_leases() || (self.is_in_mesh(node) && self.is_edge(node) && !is_remote)
    }

    fn next_for_holder(
        &self,
        holder: &HolderRecord,
        gates: &[&NodeRecord],
        now_ms: u64,
    ) -> Option<(HolderChange, Delay)> {
        if holder.withdrawn.is_some() {
            return self.delay_of_loss(holder).map(|delay| (HolderChange::Lost(delay), delay));
        }
        let record = self.addresses.get(&holder.address)?;
        let delay = match (self.address_end(&record.project, &record.target), self.node(holder.node)) {
            (Some((_, Some(home))), _) if home == holder.node => return None,
            (Some((_, None)), Some(node)) => self.delay_of_move(record, node, gates, now_ms)?,
            _ => Delay::None,
        };
        Some((HolderChange::Withdraw, delay))
    }

    /// When the address of a service leaves its node. A move breaks connections, so it needs a better node.
    fn delay_of_move(
        &self,
        record: &AddressRecord,
        node: &NodeRecord,
        gates: &[&NodeRecord],
        now_ms: u64,
    ) -> Option<Delay> {
        let others = gates.iter().filter(|other| other.id != node.id);
        let best = others.map(|other| rank(record, other, now_ms)).min()?;
        if node.offer.status == NodeStatus::Down || best < rank(record, node, now_ms) {
            Some(Delay::None)
        } else if record.failed_on.contains(&node.id) {
            Some(Delay::Retry)
        } else {
            // The mesh may just be forming.
            (!self.is_gate(node.id) && !best.0).then_some(Delay::Lease)
        }
    }
}

/// Whether a node has failed to take an address, and whether it is about to go away. The lowest is best.
fn rank(record: &AddressRecord, node: &NodeRecord, now_ms: u64) -> (bool, bool) {
    (record.failed_on.contains(&node.id), is_leaving(node, now_ms))
}

pub(super) fn is_leaving(node: &NodeRecord, now_ms: u64) -> bool {
    node.offer.drain_grace_ms.is_some() || node.offer.expected_by_ms > now_ms
}
