//! What the state records for agents: which VMs have a volume, which plan a lease requires, and which agents
//! do not work.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::{NodeId, NodeRecord, NodeStatus, State, VmRecord, scheduler, scheduling};

impl State {
    /// Whether hosts get leases. The only node of a cluster needs none, because no other one could start its
    /// VMs.
    pub fn has_leases(&self) -> bool {
        self.nodes.len() > 1
    }

    /// Raises the plan that a lease of this node requires to `generation`. VMs from older plans may run
    /// elsewhere by now, or their names and addresses may belong to others. See [`NodeRecord::lease_from`].
    pub(crate) fn give_away(&mut self, node: NodeId, generation: u64) {
        if let Some(record) = self.nodes.edit_if(&node, |node| node.lease_generation < generation) {
            record.lease_generation = generation;
        }
    }

    /// Records that a VM has a volume, if a report shows that it has run. Once the plan says so, the agent
    /// does not replace a missing volume with an empty one.
    pub(crate) fn note_volume(&mut self, vm: &mut VmRecord) {
        if !vm.has_volume && vm.has_run() {
            vm.has_volume = true;
            self.touch_plan(vm.node);
        }
    }

    /// Nodes that count as down although they answer, because their agent has not worked for too long. Giving
    /// up a node freezes VMs that may run well. So it is done only if they can be started elsewhere at once:
    /// other nodes must have room for all of them, and no more nodes are given up than may be declared down
    /// now. For `settled` see [`NodeChange::Down`](crate::NodeChange::Down).
    pub fn given_up(&self, settled: u64) -> BTreeSet<NodeId> {
        let lost = |node: &&Arc<NodeRecord>| node.offer.agent.as_ref().is_some_and(|agent| agent.lost);
        let with = |status| self.nodes.values().filter(lost).filter(move |node| node.offer.status == status);
        let mut given_up: BTreeSet<NodeId> = with(NodeStatus::Down).map(|node| node.id).collect();
        if with(NodeStatus::Suspected).chain(with(NodeStatus::Up)).next().is_none()
            || !self.nodes.values().any(|node| node.takes_vms())
        {
            return given_up;
        }
        let silent = |node: &&Arc<NodeRecord>| node.offer.status == NodeStatus::Suspected && !lost(node);
        let others = self.nodes.values().filter(silent).count();
        let taken = self.recently_down(settled).saturating_add(others);
        let most = self.most_down().saturating_sub(taken);
        // The VMs of suspected nodes may be frozen by now, so these come first and need no check for room.
        let mut next: Vec<NodeId> = with(NodeStatus::Suspected).map(|node| node.id).collect();
        let mut view = self.view.clone();
        for node in with(NodeStatus::Up) {
            if next.len() >= most {
                break;
            }
            let stands_still = node.offer.agent.as_ref().is_some_and(|agent| agent.stands_still);
            if stands_still || self.move_all(node.id, &mut view) {
                next.push(node.id);
            }
        }
        given_up.extend(next.into_iter().take(most));
        given_up
    }

    /// Places all VMs that would be frozen with this node on other nodes in `view`, without preempting any VM
    /// there. If there is no room for all of them, it returns false and `view` stays as it is.
    fn move_all(&self, node: NodeId, view: &mut scheduler::View) -> bool {
        let mut after = view.clone();
        let vms: Vec<&Arc<VmRecord>> = self.vms_on(node).filter(|vm| vm.can_be_moved()).collect();
        for vm in &vms {
            after.take(node, vm.id);
        }
        let have_room = vms.into_iter().all(|vm| {
            let avoid = [vm.upkeep.avoid.as_slice(), &[node]].concat();
            let request = scheduler::Request { avoid: &avoid, ..scheduling::request(vm) };
            let found = scheduler::find(&after, &request).filter(|(_, victims)| victims.is_empty());
            if let Some((other, _)) = &found {
                after.put(*other, scheduling::placed_whole(vm));
            }
            found.is_some()
        });
        if have_room {
            *view = after;
        }
        have_room
    }
}

impl NodeRecord {
    /// Whether the node accepts new VMs, regardless of its free room.
    pub fn takes_vms(&self) -> bool {
        self.offer.status == NodeStatus::Up && self.offer.agent.is_none() && !self.cordoned
    }
}

#[cfg(test)]
#[path = "agent_test.rs"]
mod tests;
