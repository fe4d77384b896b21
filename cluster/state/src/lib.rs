//! The replicated state: records by key, and indexes that are derived from them.
//!
//! [`State::apply`] is the only way to change it. It is total: it returns an answer or a refusal, and never
//! fails halfway. It depends on nothing but the state and the command: no clock, no randomness, no I/O. Every
//! replica that has applied the same commands holds the same records.
//!
//! Each change marks the key of its record. The store takes the marked keys ([`State::take_changed`]) and
//! writes those records. [`State::from_records`] rebuilds the state from them.

pub(crate) mod access;
pub(crate) mod address;
pub(crate) mod apply;
mod apply_agent;
mod apply_application;
mod apply_content;
mod apply_fork;
mod apply_health;
mod apply_job;
mod apply_member;
pub(crate) mod apply_network;
pub(crate) mod apply_node;
mod apply_place;
mod apply_project;
mod apply_reboot;
mod apply_update;
mod apply_volume;
pub(crate) mod changes;
pub(crate) mod command;
pub(crate) mod events;
mod indexes;
pub mod invariants;
pub(crate) mod job;
#[cfg(test)]
mod join_model_test;
pub(crate) mod keepers;
mod kernel;
pub(crate) mod level;
mod list_version;
pub(crate) mod member;
mod mounts;
pub(crate) mod network;
pub(crate) mod outcome;
pub mod placement;
pub(crate) mod ports;
pub mod records;
pub(crate) mod running;
pub(crate) mod saved_volumes;
pub mod scheduling;
pub(crate) mod secret;
mod stored;
#[cfg(test)]
pub mod testing;
pub(crate) mod version;
pub(crate) mod volume;
pub(crate) mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::project::Usage;
use blixard_api::reference::Reference;

use crate::scheduler::View;

pub use apply_project::ProjectRecord;
pub use apply_update::{UpdateRefusal, VmUpdate};
pub use blixard_api::cluster::DownLimit;
pub use command::{Command, Key, Proposal};
pub use job::{JobCommand, JobRecord, JobRefusal, NewJob};
pub use level::feature_level;
pub use member::{ApiTokenRecord, JoinTokenRecord, MemberCommand, NodeFacts, TrustRecord};
pub use mounts::MountNeeds;
pub use network::{NetworkCommand, NetworkRefusal};
pub use outcome::{Answer, KeptResponse, Outcome, Refusal};
pub use placement::{
    AgentTrouble, Capacity, Departure, Leaving, NodeChange, NodeOffer, NodePolicy, NodeStatus, Upkeep,
};
pub use records::{
    ClusterRecord, Fork, ImageRecord, KeptAnswer, KernelRecord, NetworkRecord, NicRecord, NodeId, NodeRecord,
    Observed, Pins, VmRecord,
};
pub use stored::{RecordError, RecordKey};
pub use version::{Expected, Resource};
pub use volume::{NewVolume, VolumeCommand, VolumeRecord, VolumeRefusal};

use indexes::{nic_part, vm_plan_bytes};

/// Maximum number of VMs in the cluster.
pub const VMS_MAX: usize = 200_000;
/// Maximum number of VMs on one node: as many as one plan may list.
pub const NODE_VMS_MAX: usize = blixard_agent_api::plan::VMS_MAX;
/// Maximum number of kept answers; the oldest are dropped first.
pub const ANSWERS_MAX: usize = 10_000;

/// Maximum size of a plan in bytes: what an agent accepts in one message, less room for networks and content.
pub const PLAN_BYTES_MAX: u64 = 15 << 20;

/// The replicated state.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// Index of the newest applied log entry.
    revision: u64,
    cluster: Option<Arc<ClusterRecord>>,
    nodes: BTreeMap<NodeId, Arc<NodeRecord>>,
    networks: BTreeMap<String, Arc<NetworkRecord>>,
    images: BTreeMap<String, Arc<ImageRecord>>,
    kernels: BTreeMap<String, Arc<KernelRecord>>,
    vms: BTreeMap<VmId, Arc<VmRecord>>,
    answers: BTreeMap<String, Arc<KeptAnswer>>,
    trust: Option<Arc<TrustRecord>>,
    join_tokens: BTreeMap<String, Arc<JoinTokenRecord>>,
    api_tokens: BTreeMap<String, Arc<ApiTokenRecord>>,
    projects: BTreeMap<String, Arc<ProjectRecord>>,
    volumes: BTreeMap<VmId, Arc<VolumeRecord>>,
    volume_index: volume::VolumeIndex,
    jobs: job::Jobs,
    secrets: secret::Secrets,
    access: access::Access,
    versions: version::Versions,
    /// VMs by project and name.
    names: BTreeMap<String, BTreeMap<String, VmId>>,
    /// VMs by network and host number.
    hosts: BTreeMap<String, BTreeMap<u32, VmId>>,
    /// The part of each VM's id that is in the name of its nic, and the VM.
    nics: BTreeSet<(u128, VmId)>,
    /// Published ports.
    ports: ports::PortIndex,
    /// What the VMs of each project use together.
    usage: BTreeMap<String, Usage>,
    /// Idempotency keys of the kept answers by revision, oldest first.
    answer_ages: BTreeMap<u64, String>,
    /// Upper bound of the size of each node's plan, in bytes.
    plan_bytes: BTreeMap<NodeId, u64>,
    /// VMs by node.
    node_vms: BTreeMap<NodeId, BTreeSet<VmId>>,
    /// The scheduler's view of the nodes and their free room.
    view: View,
    /// Keys of the records that changed since they were last stored.
    changed: BTreeSet<RecordKey>,
    /// The last records of the VMs that were removed since [`Self::take_removed`] was called.
    removed: Vec<Arc<VmRecord>>,
}

impl PartialEq for State {
    /// Compares the records and indexes. Ignores which changes are already stored, and the scheduler's view.
    fn eq(&self, other: &Self) -> bool {
        self.revision == other.revision
            && self.cluster == other.cluster
            && self.nodes == other.nodes
            && self.networks == other.networks
            && self.images == other.images
            && self.kernels == other.kernels
            && self.vms == other.vms
            && self.answers == other.answers
            && self.trust == other.trust
            && self.join_tokens == other.join_tokens
            && self.api_tokens == other.api_tokens
            && self.projects == other.projects
            && self.volumes == other.volumes
            && self.volume_index == other.volume_index
            && self.jobs == other.jobs
            && self.secrets == other.secrets
            && self.access == other.access
            && self.versions == other.versions
            && self.usage == other.usage
            && self.names == other.names
            && self.hosts == other.hosts
            && self.nics == other.nics
            && self.ports == other.ports
            && self.answer_ages == other.answer_ages
            && self.plan_bytes == other.plan_bytes
            && self.node_vms == other.node_vms
    }
}

impl State {
    /// Index of the newest applied log entry.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The cluster, once it has been created.
    pub fn cluster(&self) -> Option<&Arc<ClusterRecord>> {
        self.cluster.as_ref()
    }

    /// The feature level of the cluster. 0 before there is a cluster.
    pub fn feature_level(&self) -> u32 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.feature_level)
    }

    /// Identifies this incarnation of the cluster: it changes when the cluster is re-created from the data of
    /// one member. 0 before there is a cluster.
    pub fn incarnation(&self) -> u64 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.created_at_ms)
    }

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

    /// The authorities that nodes trust, once other nodes can join.
    pub fn trust(&self) -> Option<&Arc<TrustRecord>> {
        self.trust.as_ref()
    }

    /// Unused join tokens.
    pub fn join_tokens(&self) -> impl Iterator<Item = &Arc<JoinTokenRecord>> {
        self.join_tokens.values()
    }

    /// API tokens in order of name.
    pub fn api_tokens(&self) -> impl Iterator<Item = &Arc<ApiTokenRecord>> {
        self.api_tokens.values()
    }

    /// The scheduler's view of the nodes and their free room. A clone is a snapshot to plan with.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Networks in order of name.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<NetworkRecord>> {
        self.networks.values()
    }

    /// A network.
    pub fn network(&self, name: &str) -> Option<&Arc<NetworkRecord>> {
        self.networks.get(name)
    }

    /// Images in order of name.
    pub fn images(&self) -> impl Iterator<Item = &Arc<ImageRecord>> {
        self.images.values()
    }

    /// An image by name, or else by digest.
    pub fn image(&self, name: &str) -> Option<&Arc<ImageRecord>> {
        self.images.get(name).or_else(|| {
            let digest = name.parse().ok()?;
            self.images.values().find(|image| image.blobs().any(|blob| blob.digest == digest))
        })
    }

    /// An image by any name that Docker has for it: `nginx:latest` is also `nginx`. Only for requests:
    /// members of different versions must apply a command alike, so commands contain the name of the record.
    pub fn image_called(&self, name: &str) -> Option<&Arc<ImageRecord>> {
        self.image(name).or_else(|| {
            let wanted: Reference = name.parse().ok()?;
            self.images.get(&wanted.name()).or_else(|| {
                self.images
                    .values()
                    .find(|image| image.name.parse().is_ok_and(|known: Reference| known == wanted))
            })
        })
    }

    /// Kernels in order of name.
    pub fn kernels(&self) -> impl Iterator<Item = &Arc<KernelRecord>> {
        self.kernels.values()
    }

    /// A kernel by name.
    pub fn kernel(&self, name: &str) -> Option<&Arc<KernelRecord>> {
        self.kernels.get(name)
    }

    /// VMs in order of id.
    pub fn vms(&self) -> impl Iterator<Item = &Arc<VmRecord>> {
        self.vms.values()
    }

    /// Number of VMs.
    pub fn vm_count(&self) -> usize {
        self.vms.len()
    }

    /// A VM.
    pub fn vm(&self, id: VmId) -> Option<&Arc<VmRecord>> {
        self.vms.get(&id)
    }

    /// A VM by its project and name.
    pub fn vm_named(&self, project: &str, name: &str) -> Option<&Arc<VmRecord>> {
        self.vms.get(self.names.get(project)?.get(name)?)
    }

    /// VMs of a project in order of name, beginning after `after`.
    pub fn vms_of<'a>(
        &'a self,
        project: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<VmRecord>> + use<'a> {
        use std::ops::Bound;
        let begin = after.map_or(Bound::Unbounded, |name| Bound::Excluded(name.to_owned()));
        let names = self.names.get(project);
        names
            .into_iter()
            .flat_map(move |names| names.range((begin.clone(), Bound::Unbounded)))
            .filter_map(|(_, id)| self.vms.get(id))
    }

    /// VMs of a node in order of id.
    pub fn vms_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<VmRecord>> {
        self.node_vms.get(&node).into_iter().flatten().filter_map(|id| self.vms.get(id))
    }

    /// How many VMs a node has.
    pub fn vm_count_on(&self, node: NodeId) -> usize {
        self.node_vms.get(&node).map_or(0, BTreeSet::len)
    }

    /// VMs whose ids begin with this text, in order of id.
    pub fn vms_by_id(&self, beginning: &str) -> impl Iterator<Item = &Arc<VmRecord>> {
        let wanted = beginning.to_ascii_uppercase();
        // The lowest and the highest id of 26 characters with this prefix.
        let ends: (Result<VmId, _>, Result<VmId, _>) =
            (format!("{wanted:0<26}").parse(), format!("{wanted:Z<26}").parse());
        let range = match ends {
            (Ok(first), Ok(last)) if first <= last => Some(self.vms.range::<VmId, _>(first..=last)),
            _ => None,
        };
        let vms = range.into_iter().flatten().map(|(_, vm)| vm);
        vms.filter(move |vm| vm.id.to_string().starts_with(&wanted))
    }

    /// The kept answer of an idempotency key.
    pub fn kept_answer(&self, key: &str) -> Option<&Arc<KeptAnswer>> {
        self.answers.get(key)
    }

    /// The keys of the records that changed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<RecordKey> {
        std::mem::take(&mut self.changed)
    }

    /// The last records of the VMs that were removed since the last call.
    pub fn take_removed(&mut self) -> Vec<Arc<VmRecord>> {
        std::mem::take(&mut self.removed)
    }
}
