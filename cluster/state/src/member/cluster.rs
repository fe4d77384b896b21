//! The record of the cluster as a whole, and its creation.

use std::sync::Arc;

use blixard_api::cluster::DownLimit;
use blixard_api::sizes::Sizes;
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::{Record, is_zero};
use crate::{Answer, NetworkRecord, NodeId, NodeRecord, Outcome, Refusal, State};

/// The cluster as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// The feature level that every member supports.
    pub feature_level: u32,
    /// The level that the log has reached while the state still awaits its conversion; otherwise 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) raised_to: u32,
    /// When the cluster was created, or re-created from the data of one member, in milliseconds of Unix time.
    /// Members belong together if they have the same value.
    pub created_at_ms: u64,
    /// Added to revisions to get generations of plans. A new cluster on the same hosts thus begins above the
    /// old one, so that agents do not take its plans for outdated ones.
    pub plan_base: u64,
    /// Number of the next node. Numbers are never reused.
    pub next_node: NodeId,
    /// How long a lease lasts, in milliseconds. It is the same for all nodes and never changes, because nodes
    /// that grant a lease and nodes that wait for its end must agree on it.
    #[serde(default = "default_lease_ms", skip_serializing_if = "is_default_lease")]
    pub lease_ms: u64,
    /// How many nodes may be declared down without an operator. If absent, a third within a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_limit: Option<DownLimit>,
    /// Generation of the newest plan of all removed nodes. The host of such a node can join again as a new
    /// one, whose plans must be newer.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removed_plans: u64,
    /// The default sizes that an operator has set.
    #[serde(default, skip_serializing_if = "Sizes::is_empty")]
    pub defaults: Sizes,
    /// The other defaults follow hosts and quotas. Otherwise they are small and fixed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub automatic_sizes: bool,
    /// The default storage. Absent: the hosts' own disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// The revision at which an unfinished [hand-over](crate::upgrade::handover) has begun, or 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub handover: u64,
}

impl Record for ClusterRecord {
    type Key = ();

    fn key(&self) {}

    fn items(self: &Arc<Self>, state: &State) -> Vec<Item> {
        let trust_version = state.trust().map_or(0, |trust| trust.version);
        vec![Item::Cluster { feature_level: self.feature_level, down_limit: self.down_limit, trust_version }]
    }
}

/// Default length of a lease in milliseconds.
pub const LEASE_MS: u64 = 5_000;

/// Allowed lengths of a lease in milliseconds. Heartbeats, which renew it, come every half second. Agents
/// refuse more than ten minutes as a mistake.
pub const LEASES_MS: std::ops::RangeInclusive<u64> = 5_000..=300_000;

/// The length of leases in records that leave it out.
pub(crate) fn default_lease_ms() -> u64 {
    LEASE_MS
}

/// Whether the length of leases is left out of the record, because it is the default.
#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
pub(crate) fn is_default_lease(lease_ms: &u64) -> bool {
    *lease_ms == LEASE_MS
}

/// More revisions than a cluster ever makes in a millisecond.
pub(crate) const REVISIONS_PER_MS: u64 = 4096;

impl State {
    /// The cluster, once it has been created.
    pub fn cluster(&self) -> Option<&Arc<ClusterRecord>> {
        self.cluster.one()
    }

    /// The feature level of the cluster. 0 before there is a cluster.
    pub fn feature_level(&self) -> u32 {
        self.cluster.one().map_or(0, |cluster| cluster.feature_level)
    }

    /// Identifies this incarnation of the cluster: it changes when the cluster is re-created from the data of
    /// one member. 0 before there is a cluster.
    pub fn incarnation(&self) -> u64 {
        self.cluster.one().map_or(0, |cluster| cluster.created_at_ms)
    }

    pub(crate) fn init(
        &mut self,
        feature_level: u32,
        network: &NetworkRecord,
        (node, node_name): (NodeId, &str),
        lease_ms: u64,
        automatic_sizes: bool,
        now_ms: u64,
    ) -> Outcome {
        if self.cluster.one().is_some() {
            return Err(Refusal::Initialised);
        }
        let first = ClusterRecord {
            feature_level,
            raised_to: 0,
            created_at_ms: now_ms,
            // A cluster never makes 4096 revisions per millisecond, and the product stays below 2^53
            // until the year 2039.
            plan_base: now_ms.saturating_mul(REVISIONS_PER_MS),
            next_node: node.next(),
            lease_ms: lease_ms.clamp(*LEASES_MS.start(), *LEASES_MS.end()),
            down_limit: None,
            removed_plans: 0,
            defaults: Sizes::default(),
            automatic_sizes,
            storage: None,
            handover: 0,
        };
        self.cluster.put(first);
        self.put_network(network.clone());
        let mut record = NodeRecord::new(node, node_name);
        record.feature_level = feature_level;
        self.put_node(record);
        let first = self.touch_plan(node);
        self.give_away(node, first);
        Ok(Answer::Done)
    }

    /// Outside the log: begins a new incarnation of the cluster with this state, at this revision.
    pub fn begin_incarnation(&mut self, revision: u64, now_ms: u64) {
        self.advance(revision);
        if let Some(cluster) = self.cluster.edit(()) {
            cluster.created_at_ms = now_ms.max(cluster.created_at_ms.saturating_add(1));
        }
        self.touch_all_plans();
        // Agents may know VMs that this state does not. These may run elsewhere by now, or their names and
        // addresses may belong to others.
        let plans: Vec<_> = self.nodes.values().map(|node| (node.id, node.plan_generation)).collect();
        for (node, generation) in plans {
            self.give_away(node, generation);
        }
    }

    pub(crate) fn set_cluster_defaults(&mut self, defaults: Sizes) {
        if let Some(cluster) = self.cluster.edit(()) {
            cluster.defaults = defaults;
        }
    }

    pub(crate) fn set_cluster_storage(&mut self, storage: Option<String>) {
        if let Some(cluster) = self.cluster.edit(()) {
            cluster.storage = storage;
        }
    }

    /// Takes over the settings of another cluster.
    pub(crate) fn import_settings(
        &mut self,
        defaults: Sizes,
        automatic_sizes: bool,
        down_limit: Option<DownLimit>,
    ) {
        if let Some(cluster) = self.cluster.edit(()) {
            (cluster.defaults, cluster.automatic_sizes) = (defaults, automatic_sizes);
            cluster.down_limit = down_limit;
        }
    }

    /// A number that no other node gets.
    pub(crate) fn draw_node_number(&mut self) -> Option<NodeId> {
        let cluster = self.cluster.edit(())?;
        let number = cluster.next_node;
        cluster.next_node = number.next();
        Some(number)
    }
}
