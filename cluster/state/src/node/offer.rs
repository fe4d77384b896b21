//! What placement and failure handling add to the records of nodes and VMs, and the changes they propose.

use blixard_agent_api::Digest;
use blixard_api::placement::Arch;
pub use blixard_api::placement::NodePolicy;
use serde::{Deserialize, Serialize};

use super::records::NodeId;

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
    /// Set while its VMs are being moved away: the time that each has for a clean shutdown, in milliseconds.
    pub drain_grace_ms: Option<u64>,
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
}

/// What the cluster itself does with a VM, besides what users ask for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Upkeep {
    /// Set while it leaves its node, and until it is placed again.
    pub leaving: Option<Leaving>,
    /// How often in a row it was restarted automatically.
    pub restarts: u32,
    /// The last start that ended although the VM had not: its guest rebooted, or its host went down. If it is
    /// the newest start, the next one begins after a pause.
    #[serde(skip_serializing_if = "is_zero")]
    pub unfinished: u64,
    /// Nodes that refused it, or where it did not become healthy.
    pub avoid: Vec<NodeId>,
    /// How often it was restarted on its current node without having become healthy since.
    #[serde(skip_serializing_if = "is_zero")]
    pub unhealthy_starts: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl Upkeep {
    /// Whether nothing has happened.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A VM that leaves its node: it is stopped, taken off the plan, and placed again once its node has confirmed
/// that nothing of it is left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaving {
    /// The reason.
    pub why: Departure,
    /// Time that the guest has to shut down, in milliseconds.
    pub grace_ms: u64,
    /// Its node has confirmed that nothing of it is left, so it may be placed.
    #[serde(default)]
    pub released: bool,
}

/// Why a VM leaves its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Departure {
    /// The node is drained.
    Drained,
    /// A VM of higher priority needs its room.
    Preempted,
    /// The node refused it.
    Refused,
    /// It waits for its first node.
    Waiting,
    /// It did not become healthy there.
    Unhealthy,
}

/// What the cluster itself does with a VM, besides what users ask for. Legal only for the current placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VmChange {
    /// It must leave its node. Has no effect if it is leaving already, does not run, is set to wait for its
    /// node, or is a fork that has not begun.
    Evict {
        /// The reason.
        why: Departure,
        /// Time that the guest has to shut down, in milliseconds.
        grace_ms: u64,
    },
    /// Its node refuses to run it. It leaves without being stopped, and does not come back there. Has no
    /// effect if this start is not the newest, or if no other node is left to try.
    Refused {
        /// The start that failed.
        start: u64,
    },
    /// Its node has confirmed that nothing of it is left. No effect unless it is leaving and off the plan.
    Released,
    /// It is placed on this node. Legal if its old node has released it. If that node is down, it is enough
    /// that it enforced leases or that an operator vouches for it.
    Place {
        /// The node.
        node: NodeId,
    },
    /// It has ended, and its restart policy starts it again. Has no effect if this start is not the newest.
    Restart {
        /// The start that has ended.
        start: u64,
    },
    /// It is unhealthy, and its restart policy starts it again. No effect if this start is not the newest.
    Unhealthy {
        /// The start that is unhealthy.
        start: u64,
    },
}
