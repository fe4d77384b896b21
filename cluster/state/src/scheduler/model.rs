//! The scheduler's model: nodes, VMs, requests and decisions.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use blixard_agent_api::Digest;
use blixard_api::placement::{AntiAffinity, Arch, Placement, Scope, Taint};
use blixard_api::{ProjectName, ProjectStr, VmId};
use serde::{Deserialize, Serialize};

/// Number of a node. It never changes and is never reused.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The number that the cluster gives out after this one.
    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl From<u64> for NodeId {
    fn from(number: u64) -> Self {
        Self(number)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

// Messages and log lines show sets of nodes with `{:?}`.
impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// The room that a VM takes on a node, or that a node has for VMs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    /// Processors in thousandths.
    pub cpu_milli: u64,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// The part of the memory that is pinned for devices. For a node: its memory without overcommit.
    pub pinned_mib: u64,
    /// Space for volumes in MiB.
    pub disk_mib: u64,
}

impl Size {
    /// The sum of both.
    pub fn plus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(other.cpu_milli),
            memory_mib: self.memory_mib.saturating_add(other.memory_mib),
            pinned_mib: self.pinned_mib.saturating_add(other.pinned_mib),
            disk_mib: self.disk_mib.saturating_add(other.disk_mib),
        }
    }

    /// What is left after subtracting the other; never below zero.
    pub fn minus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_sub(other.cpu_milli),
            memory_mib: self.memory_mib.saturating_sub(other.memory_mib),
            pinned_mib: self.pinned_mib.saturating_sub(other.pinned_mib),
            disk_mib: self.disk_mib.saturating_sub(other.disk_mib),
        }
    }
}

/// The key under which the devices of a kind are counted. Kinds of accelerators have no control characters.
pub fn device_key(kind: &str) -> String {
    format!("\0{kind}")
}

/// Accelerators and devices in one map, because the scheduler counts both in the same way.
pub fn counted<'a>(
    accelerators: &'a BTreeMap<String, u32>,
    devices: &BTreeMap<String, u32>,
) -> Cow<'a, BTreeMap<String, u32>> {
    let mut all = Cow::Borrowed(accelerators);
    for (kind, count) in devices {
        all.to_mut().insert(device_key(kind), *count);
    }
    all
}

/// The accelerators and devices that a VM takes.
pub fn counted_for(placement: &Placement) -> Cow<'_, BTreeMap<String, u32>> {
    counted(&placement.accelerators, &placement.devices)
}

/// A resource that can run short.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Processors.
    Cpu,
    /// Memory.
    Memory,
    /// Space for volumes.
    Disk,
}

/// A node as the scheduler sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// Number.
    pub id: NodeId,
    /// Name: the value of the label `node`.
    pub name: String,
    /// Processor architecture.
    pub arch: Arch,
    /// The room for VMs, with overcommit and without reserves; absent until the node has reported it.
    pub room: Option<Size>,
    /// Accelerators and devices; see [`counted`].
    pub accelerators: BTreeMap<String, u32>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Taints.
    pub taints: Vec<Taint>,
    /// It is up.
    pub up: bool,
    /// It takes no new VMs.
    pub cordoned: bool,
    /// Its agent does not work.
    pub agentless: bool,
    /// Its disk is full, whatever its VMs have been promised.
    pub has_full_disk: bool,
    /// What it costs, in any unit that all nodes share.
    pub cost: u32,
    /// Images of the cluster that it does not have yet.
    pub lacks: Arc<BTreeSet<Digest>>,
    /// The storages that it can use.
    pub storages: Vec<String>,
}

impl NodeInfo {
    /// The value of a label; `node` is the name.
    pub fn label(&self, key: &str) -> Option<&str> {
        if key == Scope::Node.name() {
            return Some(&self.name);
        }
        self.labels.get(key).map(String::as_str)
    }

    /// Whether it takes new VMs.
    pub fn takes(&self) -> bool {
        self.up && !self.cordoned
    }
}

/// A VM that is placed on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placed {
    /// The VM.
    pub id: VmId,
    /// Its project: groups are per project.
    pub project: ProjectName,
    /// What it takes.
    pub size: Size,
    /// Accelerators and devices; see [`counted`].
    pub accelerators: BTreeMap<String, u32>,
    /// Its groups.
    pub groups: Vec<AntiAffinity>,
    /// Its priority.
    pub priority: u16,
    /// It cannot be preempted: it is set to wait for its node, or does not run.
    pub stays: bool,
}

/// Where the data of a VM is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data<'a> {
    /// It has none yet, or all nodes can reach it equally well.
    Anywhere,
    /// It can be used on these nodes only.
    Only(&'a [NodeId]),
    /// It can be used everywhere, but a node nearer to these is better.
    Near(&'a [NodeId]),
    /// It can be used on the nodes that have all these storages.
    Storages(&'a [String]),
}

/// What follows from the application of a VM. The default is a VM without one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Member<'a> {
    /// It has to reach the other VMs of its application.
    pub needs_mesh: bool,
    /// The application and the service whose replicas it prefers to be apart from.
    pub replica_of: Option<(&'a str, &'a str)>,
}

impl Member<'_> {
    /// The group of its replicas. The groups of users have no control characters.
    pub fn group(&self) -> Option<AntiAffinity> {
        let (application, service) = self.replica_of?;
        Some(AntiAffinity { group: format!("{application}\0{service}"), scope: Scope::Node, soft: true })
    }
}

/// A VM that needs a node.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// Its project.
    pub project: &'a ProjectStr,
    /// What it takes.
    pub size: Size,
    /// What it asks for.
    pub placement: &'a Placement,
    /// Its image.
    pub image: Option<Digest>,
    /// Its data.
    pub data: Data<'a>,
    /// Nodes that refused it, or where it failed.
    pub avoid: &'a [NodeId],
    /// Its application.
    pub member: Member<'a>,
}

/// The scheduler's decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The VM goes to this node.
    Place {
        /// The node.
        node: NodeId,
        /// VMs that must be stopped there first, in order of id; all of lower priority.
        victims: Vec<VmId>,
    },
    /// No node can take the VM.
    Refused(Explanation),
}

/// Which constraint refused a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The node is down.
    Down,
    /// The node is cordoned.
    Cordoned,
    /// The node refused this VM, or it failed there.
    Avoided,
    /// The node has another architecture.
    Arch,
    /// Constraint number n of the placement, from 0.
    Constraint(usize),
    /// The node has a taint that is not tolerated.
    Taint,
    /// The data is elsewhere.
    Data,
    /// The node cannot use a storage.
    Storage,
    /// The node is outside the mesh.
    Mesh,
    /// A member of a group is too near.
    AntiAffinity,
    /// The agent of the node does not work, and that of another node does.
    Agent,
    /// The disk of the node is full.
    FullDisk,
    /// The node has not reported its capacity yet.
    UnknownCapacity,
    /// Moves are making room there for a VM of higher priority.
    Reserved,
    /// Not enough devices.
    Accelerators,
    /// Not enough room.
    Room(Resource),
}

/// How many nodes are possible, and why the others are not. Each refused node counts once, for the first
/// reason found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Explanation {
    /// Number of all nodes.
    pub nodes: usize,
    /// Number of possible nodes.
    pub possible: usize,
    /// How many nodes were refused for each reason.
    pub refused: BTreeMap<Reason, usize>,
}

impl Explanation {
    /// A reason in words, for users.
    pub fn words(reason: Reason, placement: &Placement) -> String {
        match reason {
            Reason::Down => "the node is down".into(),
            Reason::Cordoned => "the node is cordoned".into(),
            Reason::Avoided => "the node refused this VM".into(),
            Reason::Arch => "architecture".into(),
            Reason::Constraint(number) => {
                placement.constraints.get(number).map_or_else(|| "constraint".into(), ToString::to_string)
            }
            Reason::Taint => "taint without toleration".into(),
            Reason::Data => "its data is on another node".into(),
            Reason::Storage => "the node cannot use its storage; see blixard storage inspect".into(),
            Reason::Mesh => "the node does not reach other hosts; see blixard cluster mesh".into(),
            Reason::AntiAffinity => "anti-affinity".into(),
            Reason::Agent => "the agent of the node does not work".into(),
            Reason::FullDisk => "the disk of the node is full".into(),
            Reason::UnknownCapacity => "the node has not reported its capacity yet".into(),
            Reason::Reserved => "its free room is reserved for a VM of higher priority".into(),
            Reason::Accelerators if !placement.devices.is_empty() => {
                let all = placement.accelerators.iter().chain(&placement.devices);
                let wanted: Vec<_> = all.map(|(kind, count)| format!("{kind}={count}")).collect();
                format!("not enough free devices for {}", wanted.join(" and "))
            }
            Reason::Accelerators => "not enough accelerators".into(),
            Reason::Room(Resource::Cpu) => "not enough processors".into(),
            Reason::Room(Resource::Memory) => "not enough memory".into(),
            Reason::Room(Resource::Disk) => "not enough disk".into(),
        }
    }
}
