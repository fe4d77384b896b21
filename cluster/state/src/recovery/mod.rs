//! A cluster that was created again from an older state: a backup, or the data of one member.
//!
//! Its hosts may be ahead of that state. A host gets no plan until its node has compared the state with the
//! plan that the agent has stored, and the state has adopted what is newer. `DESIGN.md` gives the reasons.
//!
//! * `apply`: begins and ends the recovery, and ends the comparison of a host
//! * `compare`: derives the commands for one host
//! * `vms`, `config`, `volumes`, `storages`, `networks`: turn the parts of a plan into records
//! * `memo`: the further records that a plan carries for a recovery
//! * `records`, `services`, `addresses`: adopt those
//! * `held`: the moves that may have been handed over
//! * `newer_hosts`: the hosts that have joined since that state
//! * `pause`: what must wait meanwhile
//! * `differences`: what the operator sees, and has to decide

mod addresses;
mod apply;
pub mod compare;
mod config;
mod differences;
mod held;
mod memo;
#[cfg(test)]
mod move_tests;
#[cfg(test)]
mod network_tests;
mod networks;
mod newer_hosts;
mod pause;
mod records;
mod services;
mod storages;
#[cfg(test)]
pub(crate) mod tests;
mod vms;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use blixard_agent_api::storage::{Claim, Pool};
use blixard_agent_api::{BlobRef, MovePlan, NamedVolumePlan, VmPlan};
use blixard_api::attachments::Mount;
use blixard_api::restore::FinishRestore;
use blixard_api::{JobId, ProjectName, VmId, VolumeId};
use blixard_netd_api::NetworkSpec;
use serde::{Deserialize, Serialize};

pub(crate) use self::differences::{FORGET_MISSING, difference, program};
pub use self::memo::{HostAddress, HostRecord, HostService};
use crate::changes::Item;
use crate::table::{KeyPart, Record, owns};
use crate::{NodeId, Observed, Refusal, Resource, State};

owns!(RecoveryRecord, UnheardRecord, DifferenceRecord);

/// The newest recovery. The record stays after its end, for hosts that return later.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveryRecord {
    /// The revision at which it began. What has a lower one is from the older state.
    revision: u64,
    /// When the operator ended it, in milliseconds of Unix time.
    finished_at_ms: Option<u64>,
    /// Images and kernels that hosts were to keep, and that no record named.
    content: BTreeSet<BlobRef>,
    /// The starts of guests that may have newer values of secrets than the state.
    guests: BTreeMap<VmId, u64>,
    /// The last revision of the older state.
    older_revision: u64,
    /// By [`Subject`], the revision of the lost state from which a record was adopted.
    known_at: BTreeMap<String, u64>,
    /// By their names in plans, the networks that allow others which no host has reported yet. Each has the
    /// revision of its plan.
    pending_access: BTreeMap<String, (u64, NetworkSpec)>,
    /// The operator has turned the encryption of the mesh off since.
    chose_trust: bool,
    /// The outgoing moves in the stored plans of hosts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    held: Vec<held::HeldMove>,
}

impl Record for RecoveryRecord {
    type Key = ();

    fn key(&self) {}

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

/// A host that was not compared with the state yet. The record outlives the removal of its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnheardRecord {
    node: NodeId,
    name: String,
    /// Generation of its plan in the older state; 0 for a node that has joined since.
    generation: u64,
    /// Its VMs and volumes in the older state, as far as no host has confirmed them.
    awaited: BTreeSet<VmId>,
    /// What users have asked of these VMs since. That is newer than any stored plan.
    orders: BTreeMap<VmId, Order>,
    /// What was adopted from it. A node that restarts repeats its comparison.
    adopted: BTreeSet<VmId>,
    /// The operator does not wait for it.
    is_given_up: bool,
    /// It has joined the lost state, and only the plans of other hosts name it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_newer: bool,
}

impl Record for UnheardRecord {
    type Key = NodeId;

    fn key(&self) -> NodeId {
        self.node
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Order {
    Start,
    Restart,
    Stop,
}

/// How one object differs between the older state and the hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DifferenceRecord {
    subject: Subject,
    notes: BTreeSet<Note>,
}

impl Record for DifferenceRecord {
    type Key = Subject;

    fn key(&self) -> Subject {
        self.subject.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

/// What a difference is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// A VM.
    Vm(VmId),
    /// A named volume.
    Volume(VolumeId),
    /// A network by its full name.
    Network(String),
    /// A job.
    Job(JobId),
    /// An application by project and name.
    Application(ProjectName, String),
    /// A service by project and name.
    Service(ProjectName, String),
    /// The quota of a project.
    Quota(ProjectName),
    /// A node.
    Node(NodeId),
    /// The settings of the mesh.
    Mesh,
    /// An address pool.
    Pool(String),
    /// An address of a pool.
    Address(String),
}

impl KeyPart for Subject {}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vm(id) => write!(f, "vm/{id}"),
            Self::Volume(id) => write!(f, "volume/{id}"),
            Self::Network(name) => write!(f, "network/{name}"),
            Self::Job(id) => write!(f, "job/{id}"),
            Self::Application(project, name) => write!(f, "application/{project}/{name}"),
            Self::Service(project, name) => write!(f, "service/{project}/{name}"),
            Self::Quota(project) => write!(f, "quota/{project}"),
            Self::Node(id) => write!(f, "node/{id}"),
            Self::Mesh => f.write_str("mesh"),
            Self::Pool(name) => write!(f, "address-pool/{name}"),
            Self::Address(address) => write!(f, "address/{address}"),
        }
    }
}

/// One difference. `differences.rs` has the texts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Note {
    /// It is newer than the state.
    New,
    /// These properties are now as on its host.
    Adopted(String),
    /// It has lost this to another object.
    Yielded(String),
    /// This has happened to it because of a conflict.
    Displaced(String),
    /// The memo of a host with VMs of this service lacks it.
    Unlisted,
    /// The memo of the node's host lacks some records.
    PartialMemo,
    /// Its host no longer has it. It is on no plan.
    Missing,
    /// No host has reported a claim to this stored volume.
    Unclaimed,
    /// It was stopped for this reason.
    Stopped(String),
    /// Plans do not name the secrets of a VM.
    UnknownSecrets,
    /// The plan of a rescue has no workload.
    UnknownWorkload,
    /// The node has a VM or volume with this name that was not adopted.
    LeftOut(String),
    /// This run of a job may have taken place.
    RunDropped(u64),
    /// The cluster no longer maintains the application.
    Unmaintained,
    QuotaRaised,
    DrainEnded,
}

/// A VM as its host has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostVm {
    plan: VmPlan,
    /// The networks of its nics.
    networks: Vec<NetworkSpec>,
    observed: Observed,
    /// The outbound rules of its project.
    outbound: Option<Vec<blixard_api::outbound::Rule>>,
    /// Absent if the plan has no memo.
    wide: Option<memo::WidePorts>,
    /// The mounts that its plan leaves out, because their volumes were on other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    far: Option<Vec<Mount>>,
}

/// A volume as its host has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostVolume {
    plan: NamedVolumePlan,
    /// The image below it, if it is a root volume or the snapshot of a VM's disk.
    image: Option<BlobRef>,
    /// Set if it is on a storage.
    stored: Option<(Claim, Pool)>,
    /// The VMs of the plan that mount it, each with its epoch.
    #[serde(default)]
    users: Vec<(VmId, u64)>,
    /// The revision of the lost state from which the plan is.
    #[serde(default)]
    at: u64,
}

/// A step after a recovery. All but the last have no effect once the host has been compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryCommand {
    /// Awaits these hosts, which the stored plan of a node's agent names.
    Await(NodeId, BTreeSet<String>),
    /// Holds the outgoing moves in the stored plan of a node's agent, which is from this revision of the lost
    /// state.
    Hold(NodeId, u64, Vec<MovePlan>),
    /// Adopts volumes from that plan.
    Volumes(NodeId, Vec<HostVolume>),
    /// Adopts VMs from it.
    Vms(NodeId, Vec<HostVm>),
    /// Adopts records from its memo, which is from this revision of the lost state.
    Records(NodeId, u64, Vec<HostRecord>),
    /// Ends the comparison, so that the host gets plans.
    Compared {
        /// The node.
        node: NodeId,
        /// The rest of the stored plan, if that is newer than the state.
        newer: Option<NewerPlan>,
    },
    /// Ends the recovery. Legal if the options cover each difference that needs a decision.
    Finish(FinishRestore),
}

/// A stored plan without its VMs and volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewerPlan {
    generation: u64,
    /// The networks that have VMs on the host.
    networks: Vec<NetworkSpec>,
    blobs: Vec<BlobRef>,
    /// The revision of its memo, if it has one.
    revision: Option<u64>,
    /// Its memo lacks some records.
    #[serde(default)]
    is_partial: bool,
    /// The VMs that a service selects, according to its memo.
    #[serde(default)]
    selected: BTreeSet<VmId>,
    /// The pools of the storages.
    #[serde(default)]
    pools: BTreeMap<String, Pool>,
}

impl RecoveryCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        if matches!(self, Self::Finish(_)) { "finish_restore" } else { "compare_host" }
    }

    /// See [`Command::configures`](crate::Command::configures).
    pub(crate) fn configures(&self) -> Option<Resource> {
        matches!(self, Self::Finish(_)).then_some(Resource::Cluster)
    }
}

/// Why a recovered cluster refuses a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RecoveryRefusal {
    /// The record may be outdated.
    #[error("the cluster was restored, and no host has confirmed {0:?} since")]
    Unconfirmed(String),
    /// The VM may run on a host that was not compared.
    #[error("the cluster was restored, and {vm:?} may have moved to {host}, which has not answered since")]
    MayRunElsewhere {
        /// Name of the VM.
        vm: String,
        /// Name of such a host.
        host: String,
    },
    /// The VM would start without a part of its configuration.
    #[error("the cluster was restored, and does not know the secrets or the command of {0:?}")]
    Incomplete(String),
    /// The cluster does not do this by itself now.
    #[error("this is paused until the restore is finished")]
    Paused,
    /// The import of a backup has yet to add what the command needs or could disturb.
    #[error("the cluster is still being restored from a backup")]
    Importing,
    /// The cluster cannot choose a free address of a pool.
    #[error(
        "a host has not answered since the restore, and may have an address that seems free; name the address"
    )]
    UnsureAddress,
    /// The operator has named a host for which the cluster does not wait.
    #[error("the cluster does not wait for a host {0:?}")]
    NoHost(String),
    /// Differences need a decision.
    #[error("{first}; open decisions in all: {count}")]
    Undecided {
        /// One of them.
        first: String,
        /// How many there are.
        count: usize,
    },
}

impl From<RecoveryRefusal> for Refusal {
    fn from(refusal: RecoveryRefusal) -> Self {
        Self::Recovery(refusal)
    }
}

/// A name for an object that cannot keep its own. It ends with the id, and has at most 63 characters.
fn other_name(name: &str, id: VmId, is_taken: impl Fn(&str) -> bool) -> String {
    let stem: String = name.chars().take(48).collect();
    let with = |number: u32| format!("{stem}-{:06x}", (id.to_u128() & 0xff_ffff) + u128::from(number));
    (0..u32::MAX).map(with).find(|name| !is_taken(name)).unwrap_or_else(|| with(0))
}
