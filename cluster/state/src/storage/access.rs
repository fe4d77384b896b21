//! Which nodes can use a storage. Nodes report only what is worth a log entry.

use blixard_agent_api::HostReport;
use blixard_agent_api::storage::StorageState;
use serde::{Deserialize, Serialize};

use super::{Space, StorageCommand, StorageRecord, StorageRefusal};
use crate::{Command, NodeId, NodeRecord, NodeStatus, Refusal, State};

/// Longest problem that is recorded, in characters.
const PROBLEM_MAX: usize = 512;
/// A change of the space is recorded if it exceeds this fraction of the pool.
const SPACE_FRACTION: u64 = 100;

/// What a node has last reported about a storage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    /// It can use the storage. This stays while Ceph does not answer, so that a check which has timed out
    /// does not prevent a failover.
    pub is_usable: bool,
    /// Why its last check has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The problem may pass by itself.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_away: bool,
}

impl Access {
    fn after(state: &StorageState, before: Option<&Self>) -> Self {
        let problem = |text: &str| Some(text.chars().take(PROBLEM_MAX).collect());
        match state {
            StorageState::Ready(_) => Self { is_usable: true, problem: None, is_away: false },
            StorageState::Away(text) => Self {
                is_usable: before.is_some_and(|it| it.is_usable),
                problem: problem(text),
                is_away: true,
            },
            StorageState::Unusable(text) => Self { is_usable: false, problem: problem(text), is_away: false },
        }
    }

    /// Ceph's messages contain times and thread ids, which differ in each check.
    fn is_like(&self, other: &Self) -> bool {
        fn words(access: &Access) -> impl Iterator<Item = &str> {
            let all = access.problem.iter().flat_map(|text| text.split_whitespace());
            all.filter(|word| !word.bytes().any(|byte| byte.is_ascii_digit()))
        }
        (self.is_usable, self.is_away) == (other.is_usable, other.is_away) && words(self).eq(words(other))
    }
}

fn differs(known: Option<Space>, now: Space) -> bool {
    let step = now.used_bytes.saturating_add(now.free_bytes) / SPACE_FRACTION;
    known.is_none_or(|it| {
        it.used_bytes.abs_diff(now.used_bytes).max(it.free_bytes.abs_diff(now.free_bytes)) > step
    })
}

impl NodeRecord {
    /// Whether it can use a storage.
    pub fn has_storage(&self, storage: &str) -> bool {
        self.offer.storages.get(storage).is_some_and(|access| access.is_usable)
    }

    /// Whether it can use all these storages.
    pub(crate) fn has_storages(&self, storages: &[impl AsRef<str>]) -> bool {
        storages.iter().all(|storage| self.has_storage(storage.as_ref()))
    }

    /// Whether it is up, and its agent works.
    pub fn works(&self) -> bool {
        self.offer.status == NodeStatus::Up && self.offer.agent.is_none()
    }

    /// Whether it should get volumes that no VM uses.
    pub(super) fn maintains_volumes(&self) -> bool {
        self.works() && self.offer.drain_grace_ms.is_none()
    }
}

impl State {
    /// Whether a node can use a storage.
    pub fn has_storage(&self, node: NodeId, storage: &str) -> bool {
        self.node(node).is_some_and(|node| node.has_storage(storage))
    }

    /// Checks that a node can use a storage. `None` stands for its own disks.
    pub(crate) fn check_access(&self, node: NodeId, storage: Option<&str>) -> Result<(), StorageRefusal> {
        self.check_storage(storage)?;
        let Some(storage) = storage.filter(|storage| !self.has_storage(node, storage)) else { return Ok(()) };
        let why = self.node(node).and_then(|node| node.offer.storages.get(storage)?.problem.clone());
        let why = why.unwrap_or_else(|| "it has not checked the pool yet".to_owned());
        Err(StorageRefusal::NoAccess { storage: storage.to_owned(), node: self.node_name(node), why })
    }

    /// The best node for a volume that no VM uses: one that works, with few volumes.
    pub(super) fn best_node(&self, storages: &[&str], except: Option<NodeId>) -> Option<&NodeRecord> {
        let able = self.nodes().filter(|node| node.has_storages(storages));
        let rank = |node: &&NodeRecord| {
            let count = self.volume_count_on(node.id);
            (!node.works(), !node.maintains_volumes(), node.cordoned, count)
        };
        able.map(AsRef::as_ref).filter(|node| Some(node.id) != except).min_by_key(rank)
    }

    /// The node for a new volume on a storage, if it needs one before its first VM.
    ///
    /// # Errors
    /// The storage is unknown, or no node can use it.
    pub fn node_for_storage(&self, storage: &str) -> Result<NodeId, Refusal> {
        self.check_storage(Some(storage))?;
        let node = self.best_node(&[storage], None).map(|node| node.id);
        node.ok_or_else(|| StorageRefusal::NoNode(vec![storage.to_owned()]).into())
    }

    /// The commands for what a report says about storages, and the state does not have yet.
    pub fn storage_news(&self, node: NodeId, report: &HostReport) -> Vec<Command> {
        let Some(record) = self.node(node) else { return Vec::new() };
        let news = |storage: &StorageRecord| {
            let StorageRecord { name, revision, .. } = storage;
            // An older plan may have had another pool with this name.
            let is_current = report.generation.0 >= self.plan_base_of(node).saturating_add(*revision);
            let state = report.storages.get(name).filter(|_| is_current)?;
            let known = record.offer.storages.get(name);
            let access = Access::after(state, known);
            let space = match state {
                StorageState::Ready(space) if differs(storage.space, *space) => Some(*space),
                _ => None,
            };
            let space = space.filter(|_| self.reports_space(node, name));
            let is_news = space.is_some() || known.is_none_or(|known| !known.is_like(&access));
            let report =
                || StorageCommand::Report { name: name.clone(), revision: *revision, node, access, space };
            is_news.then(report).map(Command::from)
        };
        self.storages().filter_map(|storage| news(storage)).collect()
    }

    /// Nodes measure at different times, so several of them would overwrite each other's figures.
    fn reports_space(&self, node: NodeId, storage: &str) -> bool {
        let is_ready =
            |other: &NodeRecord| other.offer.storages.get(storage).is_some_and(|it| it.problem.is_none());
        !self.nodes().take_while(|other| other.id < node).any(|other| other.works() && is_ready(other))
    }

    pub(super) fn record_access(
        &mut self,
        (name, revision): (&String, u64),
        node: NodeId,
        access: &Access,
        space: Option<Space>,
    ) {
        let is_current = self.storage(name).is_some_and(|storage| storage.revision == revision);
        let Some(node) = self.node(node).filter(|_| is_current) else { return };
        if node.offer.storages.get(name) != Some(access) {
            let mut node = NodeRecord::clone(node);
            node.offer.storages.insert(name.clone(), access.clone());
            self.put_node(node);
        }
        if let Some(storage) = self.storages.edit_if(name, |it| space.is_some() && it.space != space) {
            storage.space = space;
        }
    }
}
