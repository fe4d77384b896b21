//! Placement: which nodes a VM may run on, and what happens when the VM or its node fails.

mod node;
mod restart;
mod selectors;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::node::{DrainNode, NodePolicy, REBOOT_MS_MAX, RebootNode};
pub use self::restart::{Restart, RestartWhen};
pub use self::selectors::{
    AntiAffinity, Condition, Constraint, PlacementFormError, Scope, Taint, TaintEffect, Toleration,
};
pub use crate::removal::loses_nothing;
use crate::tolerant::{UnknownName, open_enum};

/// Default time to shut down for a drain or a preemption, in milliseconds.
pub const EVICTION_GRACE_MS: u64 = 30_000;
/// Highest priority.
pub const PRIORITY_MAX: u16 = 1000;
/// Most entries of each list of a placement.
pub const PLACEMENT_ITEMS_MAX: usize = 32;
/// Longest name of a group, or of a kind of accelerators or devices, in characters.
const PLACEMENT_CHARS_MAX: usize = 128;

/// Checks the name of a group, or of a kind of accelerators or devices.
///
/// # Errors
/// What a valid name looks like.
pub fn check_kind(name: &str) -> Result<(), String> {
    if (1..=PLACEMENT_CHARS_MAX).contains(&name.chars().count()) && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(format!("groups and kinds need 1 to {PLACEMENT_CHARS_MAX} characters without control characters"))
}

/// The kind of devices that `--gpus` asks for.
pub const GPU: &str = "gpu";
/// The count in a request that stands for all devices of a node; see [`Placement::devices`].
pub const ALL_DEVICES: u32 = u32::MAX;

/// Which nodes a VM may run on, and what happens when its node fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Placement {
    /// Processor architecture of the node.
    pub arch: Arch,
    /// Conditions on the labels of the node, all of which must hold.
    pub constraints: Vec<Constraint>,
    /// Taints of nodes that the VM tolerates.
    pub tolerations: Vec<Toleration>,
    /// Groups of the VM, whose members are placed apart.
    pub anti_affinity: Vec<AntiAffinity>,
    /// Number of accelerators of each kind that the VM needs. They are only counted. If a host offers devices
    /// of a requested kind and no node's policy counts it, the cluster moves the entry to `devices`.
    pub accelerators: BTreeMap<String, u32>,
    /// Number of its host's PCI devices of each kind that the VM gets, at most 16 in all. In a request,
    /// 4294967295 stands for the most that a node which meets the constraints offers. They can change only
    /// while the VM is stopped.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, u32>,
    /// 0 to [`PRIORITY_MAX`]. VMs with a higher priority are placed first.
    #[cfg_attr(feature = "openapi", schema(maximum = 1000))]
    pub priority: u16,
    /// Whether other VMs may be stopped to make room for it.
    pub preemption: Preemption,
    /// Which of the possible nodes is preferred.
    pub strategy: Strategy,
    /// What happens to the VM when its node is lost. If a request for a new VM leaves this out, it is `wait`,
    /// unless all data of the VM is on storages, or it has a read-only root and no local volume. In a
    /// response, an absent value means `restart`.
    pub on_node_loss: OnNodeLoss,
}

impl Default for Placement {
    fn default() -> Self {
        Self {
            arch: Arch::default(),
            constraints: Vec::new(),
            tolerations: Vec::new(),
            anti_affinity: Vec::new(),
            accelerators: BTreeMap::new(),
            devices: BTreeMap::new(),
            priority: 500,
            preemption: Preemption::default(),
            strategy: Strategy::default(),
            on_node_loss: OnNodeLoss::default(),
        }
    }
}

impl Placement {
    /// Returns true if all fields have their default values.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Processor architecture.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Arch {
    /// Intel and AMD, 64 bits.
    #[default]
    #[serde(rename = "x86_64")]
    X86_64,
    /// Arm, 64 bits.
    Aarch64,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Arch);

/// Whether VMs of lower priority may be stopped to make room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Preemption {
    /// Which VMs may be stopped.
    pub policy: PreemptionPolicy,
    /// Time that each of them has to shut down, in milliseconds. With the default, a VM with
    /// `stop_grace_ms` has that time instead.
    pub grace_ms: u64,
    /// Only VMs of the same project may be stopped. The cluster sets this for a caller who lacks the action
    /// `vm:preempt-others`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub within_project: bool,
}

impl Preemption {
    /// Time that a preempted VM with this `stop_grace_ms` has to shut down, in milliseconds.
    pub fn grace_ms_for(&self, own_ms: Option<u64>) -> u64 {
        own_ms.filter(|_| self.grace_ms == EVICTION_GRACE_MS).unwrap_or(self.grace_ms)
    }
}

impl Default for Preemption {
    fn default() -> Self {
        Self { policy: PreemptionPolicy::Never, grace_ms: EVICTION_GRACE_MS, within_project: false }
    }
}

/// Which VMs may be stopped to make room.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum PreemptionPolicy {
    /// None.
    #[default]
    Never,
    /// VMs of lower priority: the least important first, then as few as possible.
    LowerPriority,
    /// VMs of lower priority: those with the least total size, weighted by priority.
    CostAware,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(PreemptionPolicy);

/// Which of the possible nodes is preferred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Strategy {
    /// The emptiest node.
    #[default]
    Spread,
    /// The fullest node.
    Pack,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Strategy);

/// What happens to a VM when its node is lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum OnNodeLoss {
    /// It is started on another node, where a local disk begins empty. The lost node freezes it when its
    /// lease ends.
    #[default]
    Restart,
    /// It stays on its node, even while the cluster cannot reach that node, and is never started elsewhere.
    Wait,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(OnNodeLoss);

/// Response to a create request with `?dry_run=true`: where the VM would be placed, and why not elsewhere.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlacementView {
    /// Name of the node. Absent if no node is possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// VMs that would be stopped for it, as `PROJECT/NAME`. Those that the caller may not see have no name.
    #[serde(default)]
    pub victims: Vec<String>,
    /// Number of nodes in the cluster.
    pub nodes: usize,
    /// Number of nodes that could take the VM without stopping others.
    pub possible: usize,
    /// How many nodes each constraint excludes. Each node counts for the first constraint that excludes it,
    /// so that all these numbers and `possible` add up to `nodes`.
    pub refused: Vec<RefusedBy>,
    /// The verdict on each node, the best first, for at most 100 nodes. Empty for a caller who may not see
    /// nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranking: Vec<RankedNode>,
}

/// How well a node suits a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RankedNode {
    /// Name of the node.
    pub node: String,
    /// The node with the highest score gets the VM. Absent if a constraint excludes the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub score: Option<i64>,
    /// The cost in the node's policy.
    pub cost: u32,
    /// The first constraint that excludes the node, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused_by: Option<String>,
}

/// How many nodes a constraint excludes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RefusedBy {
    /// The constraint, in words.
    pub constraint: String,
    /// Number of nodes.
    pub nodes: usize,
}
