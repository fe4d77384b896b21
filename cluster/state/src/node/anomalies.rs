//! The anomalies that nodes report, and when a slow host is drained.

use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::anomaly::AnomalyKind;
use serde::{Deserialize, Serialize};

use crate::{NodeId, NodeOffer, NodeRecord, State};

/// Most anomalies that are recorded for a node.
pub const ANOMALIES_MAX: usize = 200;

/// An anomaly of a host, or of one of its VMs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnomalyRecord {
    /// What is wrong.
    pub kind: AnomalyKind,
    /// The VM, unless it is about the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmId>,
    /// When it was found, in milliseconds of Unix time.
    pub since_ms: u64,
    /// The figures that showed it.
    pub message: String,
}

impl AnomalyRecord {
    /// A node has at most one anomaly with each key.
    pub fn key(&self) -> (AnomalyKind, Option<VmId>) {
        (self.kind, self.vm)
    }
}

impl NodeOffer {
    /// When the newest anomaly that says that the host is slow was found.
    pub(crate) fn slow_since_ms(&self) -> Option<u64> {
        self.anomalies.iter().filter(|it| it.kind.is_slowness()).map(|it| it.since_ms).max()
    }
}

impl State {
    /// Whether a node is to be drained now because its host is slow.
    ///
    /// All other nodes must be in service. So the next host follows only when an operator has dealt with this
    /// one. If most hosts are slow, they share a cause, and a drain would only add to their load.
    pub fn may_drain_slow(&self, id: NodeId) -> bool {
        let is_slow = |node: &&Arc<NodeRecord>| node.offer.slow_since_ms().is_some();
        let is_due = |offer: &NodeOffer| {
            offer.policy.drain_when_slow && offer.slow_since_ms().is_some_and(|ms| ms > offer.drained_slow_ms)
        };
        self.node(id).is_some_and(|node| is_due(&node.offer))
            // Without moves, a drain would give VMs empty disks.
            && self.nodes().all(|node| node.takes_vms() && node.offer.has_moves)
            && self.nodes().filter(is_slow).count() <= self.nodes.len() / 2
            && !self.is_recovering()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Cluster;
    use crate::{Capacity, Command, MemberCommand, NodeChange, NodePolicy};

    fn change(cluster: &mut Cluster, node: NodeId, change: NodeChange) {
        cluster.run(Command::Node { node, change }).unwrap();
    }

    fn cluster(nodes: u64) -> Cluster {
        let capacity = Capacity { cpus: 8, memory_mib: 8192, disk_mib: 100_000, arch: Default::default() };
        let mut cluster = Cluster::crowded(nodes, 0, capacity, |_| ());
        for node in (1..=nodes).map(NodeId) {
            let policy = NodePolicy { drain_when_slow: true, ..NodePolicy::default() };
            change(&mut cluster, node, NodeChange::Policy(Box::new(policy)));
            change(&mut cluster, node, NodeChange::Mobility { has_moves: true, cpu: None });
        }
        cluster
    }

    fn report(cluster: &mut Cluster, node: NodeId, kind: AnomalyKind, since_ms: u64) {
        let anomaly = AnomalyRecord { kind, vm: None, since_ms, message: "figures".into() };
        change(cluster, node, NodeChange::Anomalies(vec![anomaly]));
    }

    fn is_drained(cluster: &mut Cluster, node: NodeId) -> bool {
        change(cluster, node, NodeChange::DrainSlow { grace_ms: 1000 });
        cluster.state.node(node).unwrap().offer.drain_grace_ms.is_some()
    }

    #[test]
    fn slow_hosts_are_drained_one_at_a_time_and_once_for_each_anomaly() {
        let mut cluster = cluster(4);
        report(&mut cluster, NodeId(1), AnomalyKind::SlowDisk, 10);
        report(&mut cluster, NodeId(2), AnomalyKind::SlowStarts, 10);
        assert!(is_drained(&mut cluster, NodeId(1)) && !is_drained(&mut cluster, NodeId(2)));
        let uncordon = |cluster: &mut Cluster, node| {
            cluster.run(Command::Member(Box::new(MemberCommand::Cordon { node, cordoned: false }))).unwrap();
        };
        uncordon(&mut cluster, NodeId(1));
        assert!(!is_drained(&mut cluster, NodeId(1)) && is_drained(&mut cluster, NodeId(2)));
        uncordon(&mut cluster, NodeId(2));
        report(&mut cluster, NodeId(1), AnomalyKind::SlowDisk, 20);
        assert!(is_drained(&mut cluster, NodeId(1)));
    }

    #[test]
    fn a_drain_needs_the_request_a_slow_host_moves_and_enough_healthy_hosts() {
        let is_drained_after = |nodes, prepare: fn(&mut Cluster)| {
            let mut cluster = cluster(nodes);
            report(&mut cluster, NodeId(1), AnomalyKind::SlowDisk, 10);
            prepare(&mut cluster);
            is_drained(&mut cluster, NodeId(1))
        };
        assert!(is_drained_after(3, |_| ()));
        assert!(!is_drained_after(1, |_| ()));
        assert!(!is_drained_after(3, |it| change(it, NodeId(1), NodeChange::Policy(Box::default()))));
        assert!(!is_drained_after(3, |it| report(it, NodeId(1), AnomalyKind::DiskFilling, 10)));
        assert!(!is_drained_after(3, |it| report(it, NodeId(2), AnomalyKind::SlowDisk, 10)));
        assert!(!is_drained_after(3, |it| change(it, NodeId(2), NodeChange::Suspect)));
        assert!(!is_drained_after(3, |it| change(
            it,
            NodeId(2),
            NodeChange::Mobility { has_moves: false, cpu: None }
        )));
    }
}
