//! Derives what watchers see from the changes of records. It depends on the log alone, so all nodes that
//! apply the same entries have the same changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::policy::PolicyView;
use blixard_api::project::Quota;
use blixard_api::watch::{ApplicationChange, Kind};
use blixard_api::{ProjectName, ProjectStr};
use serde::{Deserialize, Serialize};

use crate::{
    ApiTokenRecord, DownLimit, ImageRecord, JobRecord, JoinTokenRecord, KernelRecord, NetworkRecord,
    NodeRecord, RecordKey, SecretRecord, ServiceRecord, State, VmRecord, VolumeRecord,
};

/// One change of one resource.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Change {
    /// The revision after the change.
    pub revision: u64,
    /// What changed.
    pub what: Changed,
}

/// What changed.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Changed {
    /// The new record of a VM.
    Vm(Arc<VmRecord>),
    /// The last record of a VM that is gone.
    VmGone(Arc<VmRecord>),
    /// Another resource as it is now.
    Item(Item),
    /// Another resource as it was before its removal.
    ItemGone(Item),
}

/// A resource other than a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Item {
    /// A named volume.
    Volume(Arc<VolumeRecord>),
    /// A network.
    Network(Arc<NetworkRecord>),
    /// A service.
    Service(Arc<ServiceRecord>),
    /// A job.
    Job(Arc<JobRecord>),
    /// A secret without its encrypted value, which the history would keep after the removal of the secret.
    Secret(Arc<SecretRecord>),
    /// An application, and its version.
    Application(ApplicationChange, u64),
    /// A project, the limits of its VMs, and that of its images.
    Quota(ProjectName, Quota, #[serde(default, skip_serializing_if = "Option::is_none")] Option<u64>),
    /// An image.
    Image(Arc<ImageRecord>),
    /// A kernel.
    Kernel(Arc<KernelRecord>),
    /// A node.
    Node(Arc<NodeRecord>),
    /// A policy.
    Policy(Arc<PolicyView>),
    /// An API token.
    Token(Arc<ApiTokenRecord>),
    /// A join token.
    JoinToken(Arc<JoinTokenRecord>),
    /// The cluster.
    Cluster {
        /// Its feature level.
        feature_level: u32,
        /// How many nodes may be declared down.
        down_limit: Option<DownLimit>,
        /// The version of its authorities.
        trust_version: u64,
    },
    /// The kind, project and name of a resource whose events have no view. The history does not hold its
    /// record, which can have megabytes and change every second.
    Named(Kind, ProjectName, String),
}

impl Item {
    /// The items of a record that watchers know only by name.
    pub(crate) fn named(kind: Kind, project: &ProjectStr, name: &impl ToString) -> Vec<Self> {
        vec![Self::Named(kind, project.to_owned(), name.to_string())]
    }

    /// Its kind, its project and its name. What it does not have is empty.
    pub fn place(&self) -> (Kind, &ProjectStr, &str) {
        match self {
            Self::Volume(volume) => (Kind::Volume, &volume.project, &volume.name),
            Self::Network(network) => (Kind::Network, network.project(), network.own_name()),
            Self::Job(job) => (Kind::Job, &job.project, &job.name),
            Self::Service(service) => (Kind::Service, &service.project, &service.name),
            Self::Secret(secret) => (Kind::Secret, &secret.project, &secret.name),
            Self::Application(application, _) => (Kind::Application, &application.project, &application.name),
            Self::Quota(project, ..) => (Kind::Quota, project, ""),
            Self::Image(image) => (Kind::Image, &image.project, &image.name),
            Self::Kernel(kernel) => (Kind::Kernel, ProjectStr::NONE, &kernel.name),
            Self::Node(node) => (Kind::Node, ProjectStr::NONE, &node.name),
            Self::Policy(policy) => {
                (Kind::Policy, policy.project.as_deref().unwrap_or_default(), &policy.name)
            }
            Self::Token(token) => (Kind::Token, ProjectStr::NONE, &token.name),
            Self::JoinToken(token) => (Kind::JoinToken, ProjectStr::NONE, &token.sha256),
            Self::Cluster { .. } => (Kind::Cluster, ProjectStr::NONE, ""),
            Self::Named(kind, project, name) => (*kind, project, name),
        }
    }

    /// Whether watchers need not hear of the difference. Each new VM changes the records of its node and its
    /// network, and the use of a token changes that of the token.
    fn looks_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Node(a), Self::Node(b)) => {
                (a.address, a.feature_level, a.cordoned) == (b.address, b.feature_level, b.cordoned)
                    && (&a.labels, &a.version, &a.offer) == (&b.labels, &b.version, &b.offer)
            }
            (Self::Network(a), Self::Network(b)) => {
                (a.v4, a.v6, &a.allowed, a.ipv4_names_only, a.nat)
                    == (b.v4, b.v6, &b.allowed, b.ipv4_names_only, b.nat)
                    && a.allowed_ports == b.allowed_ports
                    && a.more_v4 == b.more_v4
            }
            (Self::Token(a), Self::Token(b)) => a.sha256 == b.sha256,
            (Self::Named(..), _) => false,
            _ => self == other,
        }
    }
}

impl State {
    /// What watchers know of the cluster itself.
    pub fn cluster_items(&self) -> Vec<Item> {
        self.items(&RecordKey::Cluster(()))
    }
}

/// The items of each record as they were before the next entry.
#[derive(Debug, Default)]
pub struct Tracker(BTreeMap<RecordKey, Vec<Item>>);

impl Tracker {
    /// Continues from this state.
    pub fn of(state: &State) -> Self {
        let records = state.keys().into_iter().map(|key| (state.items(&key), key));
        Self(records.filter(|(items, _)| !items.is_empty()).map(|(items, key)| (key, items)).collect())
    }

    /// The changes of a command that has just been applied. It has changed these records and removed these
    /// VMs.
    pub fn note(
        &mut self,
        state: &State,
        changed: &BTreeSet<RecordKey>,
        removed: Vec<Arc<VmRecord>>,
    ) -> Vec<Change> {
        let (mut vms, mut gone, mut present) = (Vec::new(), Vec::new(), Vec::new());
        for key in changed {
            if let RecordKey::Vm(id) = key {
                vms.extend(state.vm(*id).cloned().map(Changed::Vm));
                continue;
            }
            if let RecordKey::Node(id) = key
                && let Some([Item::Node(known), ..]) = self.0.get(key).map(Vec::as_slice)
                && state.node(*id).is_some_and(|node| node.is_same_but_for_plan(known))
            {
                continue;
            }
            // The VMs of a host become unknown or known again without a change of their records.
            if let RecordKey::Node(id) = key
                && let Some([Item::Node(known), ..]) = self.0.get(key).map(Vec::as_slice)
                && state.node(*id).is_some_and(|node| node.silence() != known.silence())
            {
                let others = state.vms_on(*id).filter(|vm| !changed.contains(&RecordKey::Vm(vm.id)));
                vms.extend(others.filter(|vm| vm.depends_on_reports()).cloned().map(Changed::Vm));
            }
            let key = if *key == RecordKey::Trust(()) { RecordKey::Cluster(()) } else { key.clone() };
            let (before, now) = (self.0.remove(&key).unwrap_or_default(), state.items(&key));
            let is_news = |item: &&Item| find(&before, item).is_none_or(|old| !old.looks_like(item));
            present.extend(now.iter().filter(is_news).cloned().map(Changed::Item));
            gone.extend(before.into_iter().filter(|old| find(&now, old).is_none()).map(Changed::ItemGone));
            if !now.is_empty() {
                self.0.insert(key, now);
            }
        }
        vms.extend(removed.into_iter().map(Changed::VmGone));
        // A new volume can take the name of a removed one in the same revision.
        let all = vms.into_iter().chain(gone).chain(present);
        all.map(|what| Change { revision: state.revision(), what }).collect()
    }
}

/// The item in the same place as another one.
fn find<'a>(sorted: &'a [Item], other: &Item) -> Option<&'a Item> {
    sorted.get(sorted.binary_search_by(|item| item.place().cmp(&other.place())).ok()?)
}
