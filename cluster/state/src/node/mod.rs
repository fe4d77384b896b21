//! Nodes: their records, and the generations of their plans.

mod agent;
pub(crate) mod anomalies;
pub(crate) mod apply;
mod cpu;
pub(crate) mod full_disk;
pub(crate) mod offer;
pub(crate) mod silence;
mod zone;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use blixard_api::ProjectName;
use blixard_api::watch::Kind;
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::{Record, is_zero, owns};
use crate::{AnomalyRecord, NodeFacts, NodeId, NodeOffer, NodeStatus, State, scheduling};

owns!(NodeRecord);

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Number.
    pub id: NodeId,
    /// Human-readable name.
    pub name: String,
    /// Generation of its newest plan.
    pub plan_generation: u64,
    /// Address at which other nodes and users reach it, if they can.
    #[serde(default)]
    pub address: Option<SocketAddr>,
    /// Its public key (Ed25519), hexadecimal.
    #[serde(default)]
    pub public_key: Option<String>,
    /// See [`NodeFacts::link_key`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_key: Option<String>,
    /// Labels that describe its location and kind, such as `zone` and `rack`.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Version of its program.
    #[serde(default)]
    pub version: String,
    /// Highest feature level that its program supports.
    pub feature_level: u32,
    /// Version of the [`TrustRecord`](crate::TrustRecord) that its certificate is based on.
    #[serde(default)]
    pub trust_version: u64,
    /// It gets no new VMs.
    #[serde(default)]
    pub cordoned: bool,
    /// Digest of the join token that it joined with.
    #[serde(default)]
    pub joined_with: Option<String>,
    /// When it joined, in milliseconds of Unix time.
    #[serde(default)]
    pub joined_at_ms: u64,
    /// Used instead of the cluster's `plan_base` if it is higher. Generations of this node's plans thus begin
    /// above those that its agent may know from a cluster that the node left.
    #[serde(default)]
    pub plan_base: u64,
    /// Generation of the oldest plan with which its agent may have a lease ([`NodeRecord::lease_from`]).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lease_generation: u64,
    /// What it offers, and its status.
    #[serde(default, skip_serializing_if = "NodeOffer::is_default")]
    pub offer: NodeOffer,
}

impl Record for NodeRecord {
    type Key = NodeId;

    fn key(&self) -> NodeId {
        self.id
    }

    /// Anomalies are items of their own, because the users of a project may not read nodes.
    fn items(self: &Arc<Self>, state: &State) -> Vec<Item> {
        let place = |anomaly: &AnomalyRecord| match anomaly.vm {
            Some(id) => state.vm(id).map(|vm| (vm.project.clone(), id.to_string())),
            None => Some((ProjectName::default(), self.name.clone())),
        };
        let shown = self.offer.anomalies.iter().filter(|_| self.offer.status != NodeStatus::Down);
        let places: BTreeSet<_> = shown.filter_map(place).collect();
        let anomalies = places.into_iter().map(|(project, name)| Item::Named(Kind::Anomaly, project, name));
        std::iter::once(Item::Node(Arc::clone(self))).chain(anomalies).collect()
    }
}

impl NodeRecord {
    /// A node of which only number and name are known.
    pub fn new(id: NodeId, name: &str) -> Self {
        Self {
            id,
            name: name.to_owned(),
            plan_generation: 0,
            address: None,
            public_key: None,
            link_key: None,
            labels: BTreeMap::new(),
            version: String::new(),
            feature_level: 0,
            trust_version: 0,
            cordoned: false,
            joined_with: None,
            joined_at_ms: 0,
            plan_base: 0,
            lease_generation: 0,
            offer: NodeOffer::default(),
        }
    }

    /// Generation of the oldest plan with which this node's agent may have a lease. A VM from an older plan
    /// may run elsewhere by now, or its name and addresses may belong to another VM. All other changes in
    /// newer plans concern only this node, so an agent that cannot apply them keeps its lease.
    ///
    /// A VM leaves a node in three ways, and each raises this generation (`State::give_away`):
    /// * The node is down, and the VM is placed elsewhere without the agent's confirmation: raised to the
    ///   plan that no longer lists the VM.
    /// * The agent has confirmed that nothing of the VM is left, and the VM is placed again: raised to the
    ///   plan that the agent confirmed. The agent has that plan already, unless its folder is restored from a
    ///   backup.
    /// * A user deleted the VM, and it is forgotten after the agent's confirmation: raised as in the second
    ///   case.
    ///
    /// A VM that was asked to stop or to be deleted may still run, because the agent does not know yet. Until
    /// the agent confirms, the VM is not placed elsewhere and keeps its name and addresses. For a node that
    /// joins, the first plan counts, since its agent may know VMs from an earlier membership.
    pub fn lease_from(&self) -> u64 {
        self.lease_generation
    }

    /// Whether the records differ at most in `plan_generation`, which each change of a VM raises. `Tracker`
    /// and `Chronicle` keep the older record then, so that the state can change its own without a copy.
    /// Neither watchers nor events show that field.
    pub fn is_same_but_for_plan(&self, other: &Self) -> bool {
        fn rest(node: &NodeRecord) -> impl PartialEq {
            let NodeRecord {
                plan_generation: _,
                id,
                name,
                address,
                public_key,
                link_key,
                labels,
                version,
                feature_level,
                trust_version,
                cordoned,
                joined_with,
                joined_at_ms,
                plan_base,
                lease_generation,
                offer,
            } = node;
            let facts = (id, name, address, public_key, labels, version, feature_level, trust_version);
            (facts, link_key, cordoned, joined_with, joined_at_ms, plan_base, lease_generation, offer)
        }
        rest(self) == rest(other)
    }

    /// Takes over what the node reports about itself.
    pub fn learn(&mut self, facts: &NodeFacts) {
        self.name.clone_from(&facts.name);
        self.address = facts.address;
        self.public_key.clone_from(&facts.public_key);
        self.link_key.clone_from(&facts.link_key);
        self.labels.clone_from(&facts.labels);
        self.version.clone_from(&facts.version);
        self.feature_level = facts.feature_level;
        self.trust_version = facts.trust_version;
    }

    /// Its labels. Those set by the operator override those that the node was started with.
    pub fn all_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.labels.clone();
        labels.extend(self.offer.policy.labels.clone());
        labels
    }

    /// What it last reported about itself.
    pub fn facts(&self) -> NodeFacts {
        NodeFacts {
            name: self.name.clone(),
            address: self.address,
            public_key: self.public_key.clone(),
            link_key: self.link_key.clone(),
            labels: self.labels.clone(),
            version: self.version.clone(),
            feature_level: self.feature_level,
            trust_version: self.trust_version,
        }
    }
}

impl State {
    /// A node.
    pub fn node(&self, id: NodeId) -> Option<&Arc<NodeRecord>> {
        self.nodes.get(&id)
    }

    /// Nodes in order of number.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<NodeRecord>> {
        self.nodes.values()
    }

    /// A node by name.
    pub fn node_named(&self, name: &str) -> Option<&Arc<NodeRecord>> {
        self.nodes.values().find(|node| node.name == name)
    }

    pub(crate) fn put_node(&mut self, record: NodeRecord) -> Arc<NodeRecord> {
        if self.node(record.id).is_some_and(|before| before.offer.status != record.offer.status) {
            self.touch_services_on(record.id);
        }
        let liveness = |node: &NodeRecord| (node.offer.status, node.offer.leased, node.offer.vouched);
        if self.node(record.id).is_some_and(|before| liveness(before) != liveness(&record)) {
            self.note_standby_node(record.id);
        }
        self.view.set_node(scheduling::node_info(&record));
        let keeps_labels = self.node(record.id).is_some_and(|old| {
            old.labels == record.labels && old.offer.policy.labels == record.offer.policy.labels
        });
        let record = self.nodes.put(record);
        if !keeps_labels {
            self.choose_edges();
        }
        record
    }

    /// Gives this node's plan a new generation for this revision, and returns it.
    pub(crate) fn touch_plan(&mut self, node: NodeId) -> u64 {
        let generation = self.plan_base_of(node).saturating_add(self.revision);
        if let Some(record) = self.nodes.edit(node) {
            record.plan_generation = generation;
        }
        generation
    }

    /// What is added to a revision to get the generation of a node's plan.
    pub(crate) fn plan_base_of(&self, node: NodeId) -> u64 {
        let own = self.nodes.get(&node).map_or(0, |record| record.plan_base);
        self.cluster.one().map_or(0, |cluster| cluster.plan_base).max(own)
    }

    pub(crate) fn touch_all_plans(&mut self) {
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in nodes {
            self.touch_plan(node);
        }
    }

    /// Removes the record of a node that has no VMs and volumes left.
    pub(crate) fn forget_node(&mut self, node: NodeId) {
        self.note_standby_node(node);
        self.nodes.remove(&node);
        self.forget_peer(node);
        self.choose_edges();
        self.view.remove_node(node);
    }

    pub(crate) fn raise_plan_base(&mut self, node: NodeId, base: u64) {
        if let Some(record) = self.nodes.edit(node) {
            record.plan_base = record.plan_base.max(base);
        }
    }
}
