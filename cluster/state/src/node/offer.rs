//! What a node offers, its status, and the changes of both.

use std::collections::BTreeMap;

use blixard_agent_api::Digest;
use blixard_api::placement::{Arch, NodePolicy};
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::share::Sharing;
use serde::{Deserialize, Serialize};

use crate::schedule::Copies;
use crate::storage::Access;
use crate::table::is_zero;
use crate::{AnomalyRecord, NodeId, Resource};

/// What a node offers, and its status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeOffer {
    /// The operator's policy for it.
    pub policy: NodePolicy,
    /// Its capacity, once it has reported it.
    pub capacity: Option<Capacity>,
    /// Images of the cluster that it does not have yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lacks: Vec<Digest>,
    /// What its host can share.
    #[serde(skip_serializing_if = "Sharing::is_empty")]
    pub sharing: Sharing,
    /// How many PCI devices of each kind its host offers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, u32>,
    /// For each kind, why its first unusable device cannot be used.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unusable_devices: BTreeMap<String, String>,
    /// What a snapshot costs on its host.
    #[serde(skip_serializing_if = "Copies::is_full")]
    pub copies: Copies,
    /// Whether it can use each storage that it has checked.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub storages: BTreeMap<String, Access>,
    /// Its agent has reported, so it can move, pause and suspend VMs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_moves: bool,
    /// It has not reported `has_moves` yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_mobility: bool,
    /// The features of its processor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<CpuBaseline>,
    /// Set while its VMs are being moved away: the time that each has for a clean shutdown, in milliseconds.
    pub drain_grace_ms: Option<u64>,
    /// That time applies only to VMs without `stop_grace_ms`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drain_grace_is_default: bool,
    /// Revision of the newest request to drain it.
    #[serde(skip_serializing_if = "is_zero")]
    pub drain_revision: u64,
    /// Its status.
    pub status: NodeStatus,
    /// Revision at which it was suspected; 0 while it is up.
    pub suspicion: u64,
    /// When it was last declared down, in milliseconds of Unix time. Only for people who read the records.
    pub down_at_ms: u64,
    /// Revision at which it was last declared down; 0 if that was never.
    #[serde(skip_serializing_if = "is_zero")]
    pub down_revision: u64,
    /// Whether its agent freezes restartable VMs when its lease ends. Without that, its VMs are started
    /// elsewhere only after it has released them, or an operator has vouched for it.
    pub leased: bool,
    /// An operator declared it down and vouches that nothing runs there any more.
    pub vouched: bool,
    /// An operator has announced that its host reboots. Until this moment, in milliseconds of Unix time, the
    /// node is not declared down for its silence, so its VMs stay placed there. This holds even if it answers
    /// in between: it may have been silent for a moment before the reboot.
    #[serde(skip_serializing_if = "is_zero")]
    pub expected_by_ms: u64,
    /// What is wrong with its agent, if that has lasted for a while. The node then gets no new VMs as long as
    /// another node can take them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<AgentTrouble>,
    /// Whether its host has room for the records of node and agent.
    #[serde(skip_serializing_if = "DiskRoom::is_free")]
    pub disk: DiskRoom,
    /// The anomalies of its host and its VMs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub anomalies: Vec<AnomalyRecord>,
    /// The `since_ms` of the newest anomaly for which it was drained.
    #[serde(skip_serializing_if = "is_zero")]
    pub drained_slow_ms: u64,
}

/// Whether a host has room for the records of its node and its agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskRoom {
    /// It has.
    #[default]
    Free,
    /// They need their reserves, so nothing begins on this host.
    Full,
    /// What is left of the node's reserve is for removals. Each node stores all changes, so this concerns the
    /// whole cluster.
    OnlyForRemovals,
}

impl DiskRoom {
    /// Whether nothing is held.
    pub fn is_free(&self) -> bool {
        *self == Self::Free
    }
}

/// What is wrong with the agent of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentTrouble {
    /// The agent has not replied, or could not store anything, for so long that the node may count as down
    /// and its VMs may be started elsewhere.
    pub lost: bool,
    /// Its VMs do not run: no agent has run since the host was booted, or a lease has ended without an agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stands_still: bool,
    /// The agent does not answer. Read it with [`Self::is_silent`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub silent: bool,
    /// What is wrong, in words.
    pub reason: String,
}

impl NodeOffer {
    /// Whether nothing has been set or reported.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The resources of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Processors.
    pub cpus: u32,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Disk for volumes in MiB.
    pub disk_mib: u64,
    /// Processor architecture.
    #[serde(default)]
    pub arch: Arch,
}

/// The status of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeStatus {
    /// It answers.
    #[default]
    Up,
    /// It may have failed or be cut off. Once this status is applied, no voter renews the node's lease.
    Suspected,
    /// It has failed or is cut off, and its lease has ended.
    Down,
}

/// A change of a node's offer or status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeChange {
    /// The operator sets this policy.
    Policy(Box<NodePolicy>),
    /// The node reports its capacity.
    Capacity(Capacity),
    /// The node is drained: it takes no new VMs, and those that may run elsewhere are moved.
    Drain {
        /// Time that each VM has for a clean shutdown, in milliseconds.
        grace_ms: u64,
    },
    /// Like [`Self::Drain`], but a VM with `stop_grace_ms` has that time.
    DrainWithDefault {
        /// Time that the other VMs have, in milliseconds.
        grace_ms: u64,
    },
    /// Like [`Self::DrainWithDefault`]. Has no effect unless [`crate::State::may_drain_slow`] holds.
    DrainSlow {
        /// Time that VMs without `stop_grace_ms` have, in milliseconds.
        grace_ms: u64,
    },
    /// The node reports all anomalies of its host and its VMs.
    Anomalies(Vec<AnomalyRecord>),
    /// The node is suspected: no voter renews its lease from now on. Has no effect if it is down.
    Suspect,
    /// The node answers again. Always legal; a node that was down is up again.
    Clear,
    /// The node is declared down, because its lease has certainly ended. Legal while it is suspected by this
    /// very suspicion. Refused if too many nodes were declared down recently.
    Down {
        /// Revision of the suspicion that the voters were asked about.
        suspicion: u64,
        /// Nodes that were declared down up to this revision do not count as recent any more. The leader
        /// finds it by its own clock (`liveness::downs`).
        settled: u64,
    },
    /// An operator vouches that nothing runs there any more. This needs no suspicion before, works for any
    /// number of nodes, and does not depend on enforced leases.
    ForceDown,
    /// An operator announces that its host reboots, and how long that may take; 0 withdraws it.
    Reboot {
        /// The time from now on, in milliseconds.
        for_ms: u64,
    },
    /// The node reports whether its agent enforces leases.
    Leased(bool),
    /// The node reports which images of the cluster it does not have yet, in order.
    Lacks(Vec<Digest>),
    /// The node reports what is wrong with its agent, or that nothing is.
    Agent(Option<AgentTrouble>),
    /// The node reports whether its disk is full.
    Disk(DiskRoom),
    /// The node reports what its host can share.
    Sharing(Sharing),
    /// The node reports the PCI devices that its host offers.
    Devices(BTreeMap<String, u32>),
    /// The node reports [`NodeOffer::unusable_devices`].
    UnusableDevices(BTreeMap<String, String>),
    /// The node reports what a snapshot costs on its host.
    Copies(Copies),
    /// The node reports what moves need to know about its host.
    Mobility {
        /// See [`NodeOffer::has_moves`].
        has_moves: bool,
        /// See [`NodeOffer::cpu`].
        cpu: Option<CpuBaseline>,
    },
}

impl NodeChange {
    /// See [`Command::configures`](crate::Command::configures).
    pub(crate) fn configures(&self, node: NodeId) -> Option<Resource> {
        let by_operator = matches!(
            self,
            Self::Policy(_)
                | Self::Drain { .. }
                | Self::DrainWithDefault { .. }
                | Self::Reboot { .. }
                | Self::ForceDown
        );
        by_operator.then_some(Resource::Node(node))
    }
}
