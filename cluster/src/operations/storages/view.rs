//! What callers, metrics and `doctor` see of a storage.

use blixard_api::server::Finding;
use blixard_api::storage::{CephPool, StorageNode, StorageState, StorageView};
use blixard_doctor::{OK, WARNING, finding};

use crate::state::storage::{Pool, StorageRecord};
use crate::state::{NodeId, NodeRecord, NodeStatus, State};

/// What a node has last reported about a storage.
pub(in crate::operations) fn on_node(node: &NodeRecord, storage: &str) -> StorageNode {
    let access = node.offer.storages.get(storage);
    let state = match access {
        None => StorageState::Unchecked,
        Some(access) if access.is_away => StorageState::Away,
        Some(access) if access.is_usable => StorageState::Ready,
        Some(_) => StorageState::Unusable,
    };
    let (reason, down) = (access.and_then(|it| it.problem.clone()), node.offer.status == NodeStatus::Down);
    StorageNode { node: node.name.clone(), state, reason, down }
}

/// Without `is_whole`, it says nothing about Ceph, the hosts and the volumes of other projects.
pub(super) fn view(state: &State, storage: &StorageRecord, is_whole: bool) -> StorageView {
    let name = &storage.name;
    let mut nodes: Vec<StorageNode> = state.nodes().map(|node| on_node(node, name)).collect();
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    let is_reported = |wanted: &StorageState| nodes.iter().any(|node| !node.down && node.state == *wanted);
    let Pool { cluster, user, name: pool } = storage.pool.clone();
    let space = storage.space.filter(|_| is_whole);
    let volumes = || state.volumes_in(name).filter(|it| it.removed_since == 0).map(|_| 1_u64).sum();
    StorageView {
        name: name.clone(),
        state: StorageState::ALL.into_iter().find(is_reported).unwrap_or(StorageState::Unchecked),
        default: state.stated_storage(None) == Some(name.as_str()),
        ceph: is_whole.then_some(CephPool { cluster, user, pool }),
        used_bytes: space.map(|space| space.used_bytes),
        available_bytes: space.map(|space| space.free_bytes),
        volumes: is_whole.then(volumes),
        nodes: if is_whole { nodes } else { Vec::new() },
    }
}

/// Whether this node can use each storage. A problem is a warning, because VMs with local disks still run.
pub(in crate::operations) fn findings(state: &State, node: NodeId) -> Vec<Finding> {
    let Some(node) = state.node(node) else { return Vec::new() };
    let of = |StorageRecord { name, pool, .. }: &StorageRecord| {
        let Pool { cluster, user, name: pool } = pool;
        let (check, seen) = (format!("storage {name}"), on_node(node, name));
        let fix = match seen.state {
            StorageState::Ready => return finding(&check, OK, format!("the pool {pool} answers"), None),
            StorageState::Away => format!("sudo ceph --cluster {cluster} status"),
            StorageState::Unusable => format!(
                "install ceph-common, /etc/ceph/{cluster}.conf and the key of client.{user}; test them: sudo rbd \
                 --cluster {cluster} --id {user} ls {pool}"
            ),
            _ => "wait a minute; then: systemctl status blixard-agent blixard-rbd.socket".to_owned(),
        };
        let reason = seen.reason.unwrap_or_else(|| "the agent has not reported a result yet".to_owned());
        finding(&check, WARNING, reason, Some(&fix))
    };
    state.storages().map(|storage| of(storage)).collect()
}
