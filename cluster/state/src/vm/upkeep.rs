//! What moves and automatic restarts add to the record of a VM, and the changes that the leader proposes.

use std::collections::BTreeMap;

use blixard_api::VmId;
use serde::{Deserialize, Serialize};

use crate::NodeId;
use crate::content::disk_image::DiskImage;
use crate::moves::Moved;
use crate::service::Withdrawal;
use crate::table::is_zero;
use crate::vm::auto_remove::Ending;
use crate::vm::expiry::Deadline;
use crate::vm::growth::{Filling, Growth};
use crate::vm::resumption::{Resumption, ResumptionStep};

/// What the cluster itself does with a VM, besides what users ask for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Upkeep {
    /// Set while it leaves its node, and until it is placed again.
    pub leaving: Option<Leaving>,
    /// Generation of its node's plan when it was parked (`vm/parked.rs`); 0 if it is not.
    #[serde(skip_serializing_if = "is_zero")]
    pub parked_since: u64,
    /// The [`drain_revision`](crate::NodeOffer::drain_revision) of its node when a user last started it.
    #[serde(skip_serializing_if = "is_zero")]
    pub started_after_drain: u64,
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
    /// How often a client has delayed its automatic removal.
    #[serde(skip_serializing_if = "is_zero")]
    pub holds: u64,
    /// What was last done about each of its disks that was getting full.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub growth: BTreeMap<VmId, Growth>,
    /// Set while its services let go of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub withdrawal: Option<Withdrawal>,
    /// The last start in which it has joined services without a health check.
    #[serde(skip_serializing_if = "is_zero")]
    pub warm_start: u64,
    /// It is a replica that joins and leaves its name like a service (`service/replicas.rs`).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shares_name: bool,
    /// The last move with its data: see [`VmRecord::moved`](crate::VmRecord::moved).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved: Option<Moved>,
    /// The last promotion of its standby copy: see [`VmRecord::failover`](crate::VmRecord::failover).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<Box<crate::standby::Failover>>,
    /// The placement that a failed move has prepared. No later one gets this number, because the target's
    /// agent could take it for the handover of that move.
    #[serde(skip_serializing_if = "is_zero")]
    pub spent_epoch: u64,
    /// The start in which a restored cluster has found it on a host. That start may be the attempt of a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adopted_start: Option<u64>,
    /// Set if it was asked to continue from saved memory, and its node had no room.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resumption: Option<Box<Resumption>>,
    /// It is a suspended fork that takes no memory even before its host has saved it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_only_disk: bool,
}

impl Upkeep {
    /// Whether nothing has happened.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A VM that leaves its node: it is stopped, then parked or taken off the plan, and placed again once its
/// node has confirmed that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaving {
    /// The reason.
    pub why: Departure,
    /// Time that the guest has to shut down, in milliseconds.
    pub grace_ms: u64,
    /// Its node has confirmed that it no longer runs, so it may be placed.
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
    /// It did not become healthy there. Only stored records have this.
    Unhealthy,
    /// It moves with its data, and cannot do so live. Only its move places it again.
    Moved,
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
    /// Its node has confirmed that it no longer runs. No effect unless it is parked or off the plan.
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
    /// It shuts down to make room for a VM of higher priority, although it waits for its node.
    Preempt {
        /// Time that its guest has, in milliseconds.
        grace_ms: u64,
    },
    /// A user has put a kept disk or a snapshot in place of its disk, so it has data even if it never ran.
    GivenDisk,
    /// Its agent is about to give it a disk over this image. `None` withdraws that.
    Exchange(Option<Box<DiskImage>>),
    /// A client still reads its output, so the delay before its automatic removal begins again.
    Hold,
    /// The delay before its automatic removal is over. No effect if it was started, changed or held since.
    Remove(Ending),
    /// Its time to live has ended. No effect if it was renewed, suspended or resumed since.
    Expire(Deadline),
    /// A step of its resumption on another node. No effect if it has none, or while it moves.
    Resume(ResumptionStep),
    /// One of its disks is getting full. No effect if the report is outdated, or was refused before.
    Filling(Filling),
    /// Its services have let go of it, so its guest may stop. No effect on another withdrawal.
    Withdrawn {
        /// See [`Withdrawal::since`].
        since: u64,
    },
    /// It is one of several replicas without a service: see [`Upkeep::shares_name`].
    ShareName,
    /// It may get connections of services without a health check. No effect if this start is not the newest.
    Warm {
        /// The start.
        start: u64,
    },
}
