//! What users see of a node: its record, and its role in Raft.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::Page;
use blixard_api::cluster::{NodePath, NodeRole, NodeRoom, NodeState, NodeView};
use blixard_api::vm::Desired;
use blixard_link_api::Path;

use crate::drain::Drain;
use crate::host::local::Local;
use crate::operations::Api;
use crate::scheduler::Size;
use crate::state::{NodeId, NodeRecord, NodeStatus, State};

/// Most VMs that are named when a node is drained.
const STAYING_MAX: usize = 10;

/// What Raft knows about the members at one moment.
#[derive(Debug)]
pub(in crate::operations) struct Roles {
    leader: Option<NodeId>,
    /// This node, if it reaches no majority.
    cut_off: Option<NodeId>,
    voters: BTreeSet<NodeId>,
    /// Milliseconds since each member last answered the leader.
    heard: BTreeMap<NodeId, u64>,
    now_ms: u64,
    paths: BTreeMap<NodeId, NodePath>,
}

impl Roles {
    /// Call this once for a request, before the state is locked. On the leader it visits every member.
    pub(in crate::operations) fn of(api: &Api) -> Self {
        let consensus = &api.consensus;
        let cut_off = api.is_cut_off(&consensus.replica().state()).then(|| consensus.node());
        let leader = consensus.leader_id().filter(|_| cut_off.is_none());
        let (voters, heard) = consensus.standing();
        let now_ms = consensus.clock().now_ms();
        Self { leader, cut_off, voters, heard, now_ms, paths: BTreeMap::new() }
    }

    /// Adds the paths of this host's link. A watch has none, because they change without an event.
    pub(in crate::operations) fn with_paths(self, local: &Local) -> Self {
        let shown = |path| if path == Path::Direct { NodePath::Direct } else { NodePath::Relayed };
        let paths = local.link_report().unwrap_or_default().paths;
        Self { paths: paths.into_iter().map(|(node, path)| (NodeId(node), shown(path))).collect(), ..self }
    }

    /// The views of all nodes.
    pub(in crate::operations) fn page(&self, state: &State) -> Page<NodeView> {
        let items = state.nodes().map(|node| self.view(state, node)).collect();
        Page { items, cursor: None, revision: state.revision() }
    }

    /// The view of one node.
    pub(in crate::operations) fn view(&self, state: &State, node: &NodeRecord) -> NodeView {
        let seen = state.view().node(node.id);
        NodeView {
            name: node.name.clone(),
            id: node.id.0,
            // A node may hear of a leader's removal before it hears of the next leader.
            role: if !self.voters.contains(&node.id) {
                NodeRole::Learner
            } else if self.leader == Some(node.id) {
                NodeRole::Leader
            } else {
                NodeRole::Voter
            },
            address: node.address,
            behind_nat: node.is_behind_nat(),
            path: self.paths.get(&node.id).copied(),
            labels: node.all_labels(),
            cordoned: node.cordoned,
            draining: node.offer.drain_grace_ms.is_some(),
            staying: if node.offer.drain_grace_ms.is_some() { staying(state, node.id) } else { Vec::new() },
            expected_by_ms: Some(node.offer.expected_by_ms).filter(|until| *until > self.now_ms),
            leased: node.offer.leased,
            status: match node.offer.status {
                _ if self.cut_off.is_some_and(|here| here != node.id) => NodeState::OutOfSight,
                NodeStatus::Up => NodeState::Up,
                NodeStatus::Suspected => NodeState::Suspected,
                NodeStatus::Down => NodeState::Down,
            },
            agent_trouble: node.offer.agent.as_ref().map(|trouble| trouble.reason.clone()),
            full_disk: node.full_disk().map(|disk| disk.to_string()),
            version: node.version.clone(),
            feature_level: node.feature_level,
            lacks: node.offer.lacks.len(),
            vms: state.vm_count_on(node.id),
            used: seen.map(|seen| room(seen.used)).unwrap_or_default(),
            room: seen.and_then(|seen| seen.info.room).map(room),
            devices: state.devices_of(node),
            heard_ms_ago: self.heard.get(&node.id).copied(),
            lost_content: Vec::new(),
        }
    }
}

/// Some of the VMs that a drain of their node leaves running.
fn staying(state: &State, node: NodeId) -> Vec<String> {
    let (mut drain, vms) = Drain::of(state, &[node].into(), BTreeSet::new());
    vms.into_iter()
        .filter(|vm| vm.desired == Desired::Running && !vm.has_ended())
        .filter(|vm| drain.vm(vm).is_err_and(|stay| !stay.passes()))
        .take(STAYING_MAX)
        .map(|vm| format!("{}/{}", vm.project, vm.name))
        .collect()
}

fn room(size: Size) -> NodeRoom {
    NodeRoom { cpu_milli: size.cpu_milli, memory_mib: size.memory_mib, disk_mib: size.disk_mib }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::growth::assert_linear;
    use crate::state::Capacity;
    use crate::state::testing::Cluster;

    #[test]
    fn a_list_of_thousands_of_nodes_with_vms_takes_time_in_proportion_to_their_number() {
        let capacity = Capacity { cpus: 8, memory_mib: 8192, disk_mib: 100_000, arch: Default::default() };
        let build = |nodes: u64| {
            let heard = (1..=nodes).map(|node| (NodeId(node), node)).collect();
            let roles = Roles {
                leader: Some(NodeId(1)),
                cut_off: None,
                voters: [1, 2, 3].map(NodeId).into(),
                heard,
                now_ms: 0,
                paths: BTreeMap::new(),
            };
            let state = Cluster::crowded(nodes, 8, capacity, |_| ()).state;
            let items = roles.page(&state).items;
            assert_eq!(items.len() as u64, nodes);
            assert!(items.iter().all(|node| node.vms == 8 && node.heard_ms_ago == Some(node.id)));
            (roles, state)
        };
        assert_linear(build, |(roles, state)| roles.page(state));
    }
}
