//! Applies commands about nodes: what they offer, their status, and drains.

use blixard_api::cluster::DownLimit;

use crate::{
    ANOMALIES_MAX, Answer, NodeChange, NodeId, NodeOffer, NodeStatus, Outcome, Refusal, State, scheduling,
};

/// Default time window in milliseconds in which at most a third of all nodes, but always one, may be declared
/// down without an operator. Operators can set another limit ([`DownLimit`]).
const DOWN_WINDOW_MS: u64 = 60_000;
/// Maximum number of missing images that are recorded for a node: one that lacks so many has hardly any.
pub const LACKS_MAX: usize = 1000;

impl State {
    pub(crate) fn change_node(&mut self, id: NodeId, change: &NodeChange, now_ms: u64) -> Outcome {
        let before = self.nodes.get(&id).ok_or(Refusal::NoNode(id))?;
        let mut node = before.as_ref().clone();
        let offer = &mut node.offer;
        match change {
            NodeChange::Policy(policy) => offer.policy = policy.as_ref().clone(),
            NodeChange::Capacity(capacity) => {
                let is_new =
                    offer.capacity.replace(*capacity).is_none() && offer.policy.reserve_memory_mib == 0;
                if is_new && self.has_automatic_sizes() {
                    offer.policy.reserve_memory_mib = scheduling::usual_reserve_mib(capacity.memory_mib);
                }
            }
            NodeChange::DrainSlow { .. } if !self.may_drain_slow(id) => {}
            NodeChange::Drain { grace_ms }
            | NodeChange::DrainWithDefault { grace_ms }
            | NodeChange::DrainSlow { grace_ms } => {
                node.cordoned = true;
                offer.drain_revision = self.revision;
                offer.drain_grace_ms = Some(*grace_ms);
                offer.drain_grace_is_default = !matches!(change, NodeChange::Drain { .. });
                if matches!(change, NodeChange::DrainSlow { .. }) {
                    offer.drained_slow_ms = offer.slow_since_ms().unwrap_or(0);
                }
            }
            NodeChange::Anomalies(all) => offer.anomalies = all.iter().take(ANOMALIES_MAX).cloned().collect(),
            NodeChange::Suspect if offer.status == NodeStatus::Up => {
                offer.status = NodeStatus::Suspected;
                offer.suspicion = self.revision;
            }
            NodeChange::Suspect => {}
            NodeChange::Clear => {
                offer.status = NodeStatus::Up;
                offer.suspicion = 0;
                offer.vouched = false;
            }
            NodeChange::Reboot { for_ms: 0 } => offer.expected_by_ms = 0,
            NodeChange::Reboot { for_ms } => offer.expected_by_ms = now_ms.saturating_add(*for_ms),
            NodeChange::Down { suspicion, settled } => {
                self.check_down(id, *suspicion, *settled, now_ms)?;
                self.is_down(offer, now_ms);
            }
            NodeChange::ForceDown => {
                offer.vouched = true;
                self.is_down(offer, now_ms);
            }
            NodeChange::Leased(leased) => offer.leased = *leased,
            NodeChange::Lacks(images) => offer.lacks = images.iter().take(LACKS_MAX).copied().collect(),
            NodeChange::Agent(trouble) => offer.agent.clone_from(trouble),
            NodeChange::Disk(room) => offer.disk = *room,
            NodeChange::Sharing(sharing) => offer.sharing.clone_from(sharing),
            NodeChange::Devices(devices) => offer.devices.clone_from(devices),
            NodeChange::UnusableDevices(causes) => offer.unusable_devices.clone_from(causes),
            NodeChange::Copies(copies) => offer.copies = *copies,
            NodeChange::Mobility { has_moves, cpu } => {
                (offer.has_moves, offer.cpu, offer.awaits_mobility) = (*has_moves, cpu.clone(), false);
            }
        }
        let has_other_cpu = before.offer.cpu != node.offer.cpu;
        if self.nodes.get(&id).is_none_or(|before| **before != node) {
            self.put_node(node);
            if matches!(change, NodeChange::Leased(_)) {
                self.touch_plan(id);
            }
            if has_other_cpu {
                self.touch_all_plans();
            }
        }
        Ok(Answer::Done)
    }

    fn down_limit(&self) -> Option<DownLimit> {
        self.cluster.one().and_then(|cluster| cluster.down_limit)
    }

    /// The time window, in milliseconds, in which nodes declared down are counted together.
    pub fn down_window_ms(&self) -> u64 {
        self.down_limit().map_or(DOWN_WINDOW_MS, |limit| limit.within_ms)
    }

    /// How many nodes may be declared down in this window without an operator.
    pub(crate) fn most_down(&self) -> usize {
        let all = self.nodes.len();
        match self.down_limit() {
            None => (all / 3).max(1),
            Some(DownLimit { percent: 0, .. }) => 0,
            Some(limit) => (all.saturating_mul(usize::from(limit.percent)) / 100).max(1),
        }
    }

    fn is_down(&self, offer: &mut NodeOffer, now_ms: u64) {
        if offer.status == NodeStatus::Down {
            return;
        }
        offer.status = NodeStatus::Down;
        offer.down_at_ms = now_ms.max(1);
        offer.down_revision = self.revision;
    }

    /// How many nodes were declared down after the revision `settled`.
    pub(crate) fn recently_down(&self, settled: u64) -> usize {
        self.nodes.values().filter(|node| node.offer.down_revision > settled).count()
    }

    /// Checks whether this node may be declared down now because of this suspicion. For `settled` see
    /// [`NodeChange::Down`].
    ///
    /// # Errors
    /// If the node has no such suspicion, its host reboots, or too many nodes were declared down recently.
    pub fn check_down(&self, id: NodeId, suspicion: u64, settled: u64, now_ms: u64) -> Result<(), Refusal> {
        let offer = &self.nodes.get(&id).ok_or(Refusal::NoNode(id))?.offer;
        match offer.status {
            NodeStatus::Down => return Ok(()),
            NodeStatus::Suspected if offer.suspicion == suspicion => {}
            NodeStatus::Suspected | NodeStatus::Up => return Err(Refusal::NotSuspected(id)),
        }
        if offer.expected_by_ms > now_ms {
            return Err(Refusal::Reboots(id));
        }
        let recent = self.recently_down(settled);
        let most = self.most_down();
        if recent >= most { Err(Refusal::TooManyDown { recent, most }) } else { Ok(()) }
    }

    pub(crate) fn rename_node(&mut self, id: NodeId, name: &str) -> Outcome {
        let known = self.nodes.get(&id).ok_or(Refusal::NoNode(id))?;
        if known.name != name
            && let Some(record) = self.nodes.edit(id)
        {
            name.clone_into(&mut record.name);
            self.view.set_node(scheduling::node_info(record));
            self.node_name_changed(id);
        }
        Ok(Answer::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, init};
    use crate::{Capacity, Command};

    /// A cluster of one node that has reported no capacity.
    fn new(is_automatic: bool) -> Cluster {
        let (mut cluster, mut first) = (Cluster::default(), init(24));
        let Command::InitCluster { automatic_sizes, .. } = &mut first else { panic!() };
        *automatic_sizes = is_automatic;
        cluster.run(first).unwrap();
        cluster
    }

    fn reserve_after(cluster: &mut Cluster, memory_mib: u64) -> u64 {
        let change = NodeChange::Capacity(Capacity { memory_mib, ..Capacity::default() });
        cluster.run(Command::Node { node: NodeId(1), change }).unwrap();
        cluster.state.node(NodeId(1)).unwrap().offer.policy.reserve_memory_mib
    }

    #[test]
    fn a_new_node_reserves_memory_for_its_host_until_the_operator_decides() {
        assert_eq!(reserve_after(&mut new(true), 1024), 256);
        assert_eq!(reserve_after(&mut new(false), 65_536), 0);
        let mut cluster = new(true);
        assert_eq!(reserve_after(&mut cluster, 65_536), 2560);
        cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Policy(Box::default()) }).unwrap();
        assert_eq!(reserve_after(&mut cluster, 131_072), 0);
    }
}
