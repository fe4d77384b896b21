//! The records that make up the replicated state. They are stored as JSON: fields may only be added, and need
//! a default.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::VmId;
use blixard_api::attachments::Attachments;
use blixard_api::cluster::DownLimit;
use blixard_api::image::{ImageConfig, ImageSource};
use blixard_api::removal::KeepDisk;
use blixard_api::vm::{Desired, Phase, VmSpec};
use blixard_netd_api::Subnet;
use blixard_vmm_api::ExitReason;
use blixard_vmm_api::config::MacAddr;
use blixard_vmm_api::guest::{Command as Workload, WorkloadExit};
use blixard_vmm_api::health::{Health, HealthCheck};
use serde::{Deserialize, Serialize};

pub use super::kernel::{KernelRecord, Pins};
use super::level::{ATTACHMENT_LEVEL, FIRST_LEVEL, IMAGE_LEVEL};
use super::member::NodeFacts;
pub use super::member::{Authority, TrustRecord};
use super::placement::{NodeOffer, Upkeep};
use super::running::{Running, SpecialStart};
use super::saved_volumes::SavedVolume;
pub use crate::scheduler::NodeId;

/// The cluster as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// The feature level that every member supports. An operator raises it.
    pub feature_level: u32,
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
    /// Generation of the newest plan of all removed nodes; 0 below feature level 12. The host of such a node
    /// can join again as a new one, whose plans must be newer.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removed_plans: u64,
}

/// Default length of a lease in milliseconds.
pub const LEASE_MS: u64 = 5_000;
/// Allowed lengths of a lease in milliseconds. Heartbeats, which renew it, come every half second. Agents
/// refuse more than ten minutes as a mistake.
pub const LEASES_MS: std::ops::RangeInclusive<u64> = 5_000..=300_000;

/// The length of leases in records that leave it out.
pub(super) fn default_lease_ms() -> u64 {
    LEASE_MS
}

/// Whether the length of leases is left out of the record, because it is the default.
#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
pub(super) fn is_default_lease(lease_ms: &u64) -> bool {
    *lease_ms == LEASE_MS
}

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
    /// Labels that describe its location and kind, such as `zone` and `rack`.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Version of its program.
    #[serde(default)]
    pub version: String,
    /// Highest feature level that its program supports.
    pub feature_level: u32,
    /// Version of the [`TrustRecord`] that its certificate is based on.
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
    /// Generation of the oldest plan with which its agent may have a lease ([`NodeRecord::lease_from`]); 0
    /// below feature level 9.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lease_generation: u64,
    /// What it offers, and its status.
    #[serde(default, skip_serializing_if = "NodeOffer::is_default")]
    pub offer: NodeOffer,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
fn is_zero(number: &u64) -> bool {
    *number == 0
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
            labels: BTreeMap::new(),
            version: String::new(),
            feature_level: FIRST_LEVEL,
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
    ///
    /// Below feature level 9 this is not recorded, and the newest plan counts.
    pub fn lease_from(&self) -> u64 {
        if self.lease_generation == 0 { self.plan_generation } else { self.lease_generation }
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
            (facts, cordoned, joined_with, joined_at_ms, plan_base, lease_generation, offer)
        }
        rest(self) == rest(other)
    }

    /// Takes over what the node reports about itself.
    pub fn learn(&mut self, facts: &NodeFacts) {
        self.name.clone_from(&facts.name);
        self.address = facts.address;
        self.public_key.clone_from(&facts.public_key);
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
            labels: self.labels.clone(),
            version: self.version.clone(),
            feature_level: self.feature_level,
            trust_version: self.trust_version,
        }
    }
}

/// A network with its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// Name. In other projects than `default` it begins with the project: `shop/db`.
    pub name: String,
    /// Gateway and prefix of IPv4.
    pub v4: Subnet,
    /// Gateway and prefix of IPv6.
    pub v6: Subnet,
    /// Whether nics can reach, by NAT, what the node reaches.
    pub nat: bool,
    /// Largest packet in bytes.
    pub mtu: u16,
    /// Host number after the one assigned last. Numbers are assigned in order, so that each is reused as late
    /// as possible.
    pub next_host: u32,
    /// Its name in plans, if that differs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub short_name: String,
    /// Names of other networks whose VMs may reach those of this one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub allowed: BTreeSet<String>,
    /// The names of its VMs do not resolve to their IPv6 addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv4_names_only: bool,
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// Name.
    pub name: String,
    /// The file system image.
    pub blob: BlobRef,
    /// File system: `erofs`.
    pub fs: String,
    /// When it was imported, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// What to run from it.
    pub config: ImageConfig,
    /// Where it was pulled from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<ImageSource>,
    /// The same files as ext4, for kernels without EROFS, once a VM has needed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ext4: Option<BlobRef>,
}

impl ImageRecord {
    /// Removes what members do not store below this feature level.
    #[must_use]
    pub fn at_level(mut self, level: u32) -> Self {
        if level < IMAGE_LEVEL {
            self.source = None;
            self.config.stop_signal.clear();
            self.config.volumes.clear();
            self.config.exposed_ports.clear();
        }
        self.ext4 = self.ext4.filter(|_| level >= ATTACHMENT_LEVEL);
        self
    }

    /// Its content.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> + use<> {
        [self.blob].into_iter().chain(self.ext4)
    }

    /// The content and its file system for guests with or without EROFS.
    pub fn for_guest(&self, lacks_erofs: bool) -> (BlobRef, String) {
        match self.ext4 {
            Some(ext4) if lacks_erofs => (ext4, "ext4".into()),
            _ => (self.blob, self.fs.clone()),
        }
    }

    /// The lowest feature level at which all members store the whole record.
    pub fn level(&self) -> u32 {
        if self.ext4.is_some() {
            return ATTACHMENT_LEVEL;
        }
        let ImageConfig { stop_signal, volumes, exposed_ports, .. } = &self.config;
        let is_old =
            self.source.is_none() && stop_signal.is_empty() && volumes.is_empty() && exposed_ports.is_empty();
        if is_old { FIRST_LEVEL } else { IMAGE_LEVEL }
    }
}

/// A VM's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicRecord {
    /// Name of the network.
    pub network: String,
    /// Its number in the network: the host part of its addresses.
    pub host: u32,
    /// IPv4 address.
    pub v4: Ipv4Addr,
    /// IPv6 address.
    pub v6: Ipv6Addr,
}

impl NicRecord {
    /// The addresses, IPv4 first.
    pub fn addresses(&self) -> Vec<IpAddr> {
        vec![self.v4.into(), self.v6.into()]
    }

    /// Hardware address: locally administered and derived from the host number. So it is unique in its
    /// network, and a reused IP address keeps its hardware address, so that neighbours' caches stay valid.
    pub fn mac(&self) -> MacAddr {
        let [a, b, c, d] = self.host.to_be_bytes();
        MacAddr([0x02, 0x62, a, b, c, d])
    }
}

/// What a node reported about a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    /// The start that the report is about; 0 before the first start.
    pub start: u64,
    /// Phase.
    pub phase: Phase,
    /// Why the VM is in this phase.
    #[serde(default)]
    pub reason: Option<String>,
    /// The guest reported ready.
    #[serde(default)]
    pub guest_ready: bool,
    /// When the start began, in milliseconds of Unix time.
    #[serde(default)]
    pub started_at_ms: Option<u64>,
    /// When it ended, in milliseconds of Unix time.
    #[serde(default)]
    pub ended_at_ms: Option<u64>,
    /// Why the VMM ended.
    #[serde(default)]
    pub exit: Option<ExitReason>,
    /// How the workload ended.
    #[serde(default)]
    pub workload: Option<WorkloadExit>,
    /// Health of the workload, if it runs and has a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// It ended because its host went down. Recorded from feature level 11 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interrupted: bool,
}

impl Observed {
    /// The value before anything was reported about this start.
    pub fn nothing(start: u64) -> Self {
        Self {
            start,
            phase: Phase::Pending,
            reason: None,
            guest_ready: false,
            started_at_ms: None,
            ended_at_ms: None,
            exit: None,
            workload: None,
            health: None,
            interrupted: false,
        }
    }
}

/// A VM. Each change copies its record, so the large parts that seldom change are shared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmRecord {
    /// Identity.
    pub id: VmId,
    /// Its project.
    pub project: String,
    /// Name, unique in the project.
    pub name: String,
    /// What the user asked for. A running VM may have another configuration: see [`Self::config`].
    pub spec: Arc<VmSpec>,
    /// Ports, names and volumes. Recorded from feature level 12 on.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Arc<Attachments>,
    /// The content that it was created from.
    pub pins: Arc<Pins>,
    /// What it runs: the settings of the image and the spec, merged. If absent, a shell on the console.
    #[serde(default)]
    pub workload: Option<Workload>,
    /// Its health check: the settings of the image and the spec, merged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    /// Its nic, when it has one.
    #[serde(default)]
    pub nic: Option<NicRecord>,
    /// Counts the changes of its desired state, from 1.
    pub generation: u64,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// The desired state.
    pub desired: Desired,
    /// Time for a clean shutdown, in milliseconds.
    pub grace_ms: u64,
    /// Number of its newest start; 0 while it is a suspended fork that was never started.
    pub start: u64,
    /// The node on which it is placed.
    pub node: NodeId,
    /// Counts its placements, from 1.
    pub epoch: u64,
    /// Generation of the first plan of its node that no longer lists it; 0 while it is listed.
    #[serde(default)]
    pub unlisted_since: u64,
    /// The newest report of its node that was worth keeping.
    pub observed: Observed,
    /// Whether it has run in this placement, so its node has its volume. Recorded from feature level 9 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_volume: bool,
    /// Set if it is being removed and its node has to keep its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_disk: Option<KeepDisk>,
    /// Whether it is being moved, and how often it was restarted automatically.
    #[serde(default, skip_serializing_if = "Upkeep::is_default")]
    pub upkeep: Upkeep,
    /// What it was forked from, if it is a fork.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork: Option<Fork>,
    /// What its newest start runs with, if it was changed since. Recorded from feature level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<Box<Running>>,
    /// How its newest start differs from others. Recorded from feature level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub special: Option<SpecialStart>,
    /// The named volumes of its parent, if it is a suspended fork. Recorded from feature level 14 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub saved_volumes: Vec<SavedVolume>,
}

/// The origin of a fork.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The parent VM; it may be gone by now.
    pub of: VmId,
    /// The start of the parent in which it was forked.
    pub start: u64,
    /// The snapshot. All forks with the same snapshot continue from the same moment.
    pub snapshot: VmId,
    /// The start in which its guest first continued from the snapshot. Stored here, since later reports about
    /// an ended VM may no longer show it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub begun: Option<u64>,
    /// The placement that continues from the snapshot. It is a later one after the VM went back to a
    /// snapshot.
    #[serde(default = "first", skip_serializing_if = "is_first")]
    pub epoch: u64,
    /// That placement continues with named volumes from the snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_volumes: bool,
}

fn first() -> u64 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
fn is_first(number: &u64) -> bool {
    *number == first()
}

impl VmRecord {
    /// Whether the newest start has ended, or the VM was stopped before it began, or is suspended. Such a VM
    /// needs only disk.
    pub fn has_ended(&self) -> bool {
        matches!(self.observed.phase, Phase::Stopped | Phase::Suspended | Phase::Failed)
    }

    /// Whether a report is about the current situation. Reports about an older start are ignored: the end of
    /// start 1 must not look like the end of start 2, nor a fork that could not be suspended like one that
    /// cannot start. There are two exceptions: preparations always count, and so does every report about a VM
    /// that is to stop, to be deleted or to leave its node.
    pub fn is_news(&self, observed: &Observed) -> bool {
        let preparing = matches!(observed.phase, Phase::Pending | Phase::Preparing);
        let leaves = self.upkeep.leaving.is_some();
        observed.start >= self.start || preparing || self.desired != Desired::Running || leaves
    }

    /// Whether a VMM ran in the newest start, or the VM was suspended: in both cases it has a volume. Older
    /// starts do not count, since they may have been in another placement.
    pub fn has_run(&self) -> bool {
        let observed = &self.observed;
        let there = [Phase::Starting, Phase::Running, Phase::Paused, Phase::Suspended];
        let ran = there.contains(&observed.phase)
            || observed.guest_ready
            || observed.exit.is_some()
            || observed.workload.is_some();
        ran && observed.start == self.start
    }
}

/// The kept answer to a request with an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptAnswer {
    /// The key.
    pub key: String,
    /// Digest of the request. The same key with another request is an error of the client.
    pub fingerprint: Digest,
    /// When it was answered, in milliseconds of Unix time.
    pub at_ms: u64,
    /// Revision at which it was answered.
    pub revision: u64,
    /// The answer.
    pub answer: super::outcome::Answer,
}

/// Whether `labels` has every label of `wanted`, with the same value.
pub fn labels_match(labels: &BTreeMap<String, String>, wanted: &[(String, String)]) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}
