//! Standby copies: which disks have one, where it is, and whether it may be used.
//!
//! A *group* is a VM with its local volumes, and the other VMs that mount those. Users only set bounds on VMs
//! and volumes. `follow.rs` derives the groups after each command, so no command can overlook a copy.
//!
//! The source keeps the bound: its VMM is armed with a claim, and completes no write beyond the bound until
//! the log has a higher one. So each entry that raises the claim also makes the copy behind.

mod apply;
mod choice;
mod command;
pub(crate) mod follow;
mod group;
pub(crate) mod plan;
mod promote;
pub(crate) mod store;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;

use blixard_agent_api::BlobRef;
pub use blixard_api::StandbyId;
pub use blixard_api::standby::StandbyState;
use blixard_api::{ProjectName, VmId};
use serde::{Deserialize, Serialize};

pub use self::choice::ABSENCE_MS;
pub use self::command::{StandbyChange, StandbyCommand, StandbyRefusal};
use crate::changes::Item;
use crate::table::{Record, is_zero};
use crate::{NodeId, State};

/// The standby copy of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyRecord {
    /// Identity. A copy on another node gets a new one.
    pub id: StandbyId,
    /// The project of the group.
    pub project: ProjectName,
    /// The node that has the disks.
    pub source: NodeId,
    /// The node that has the copy. Absent until the leader has found one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The shortest bound in the group, in milliseconds.
    pub bound_ms: u64,
    /// Whether the copy keeps the bound.
    pub state: StandbyState,
    /// Since when it has this state, in milliseconds of Unix time.
    pub since_ms: u64,
    /// Why it is behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Why no cut can be made now. The nodes copy nothing meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// It rises whenever the copy may stop keeping the bound. A later record of the same disks has a higher
    /// one.
    pub claim: u64,
    /// The cut that the copy must have at least; 0 if any will do.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cut: u64,
    /// The VMs, also stopped ones, in order of id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Member>,
    /// The VM that runs, is suspended or is about to start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmId>,
    /// The memory that this VM needs after a failover, in MiB.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub memory_mib: u64,
    /// The images and kernels of the VMs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub content: Vec<BlobRef>,
    /// The disks, in order of id.
    pub disks: Vec<CopiedDisk>,
}

/// A VM of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The VM.
    pub id: VmId,
    /// Its placement.
    pub epoch: u64,
    /// The start in its plan.
    pub start: u64,
}

/// A disk and its copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedDisk {
    /// The named volume, or the VM whose own disk it is.
    pub disk: VmId,
    /// The id of the copy, which no VM or volume has. A promoted volume continues with it.
    pub copy: VmId,
    /// Size in MiB.
    pub size_mib: u64,
    /// It was part of a current copy. So the source has had a plan by which its VM needs a lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_current: bool,
    /// It is the own disk of a VM that has begun without one since the copy was last current. A promotion
    /// leaves it out. Each plan with that start has needed a lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
    /// The disk has moved away from the node of the copy, which begins with what it has left there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reuses_disk: bool,
    /// Its host has lost writes to the group since the copy was last current.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
}

/// The bound that a volume has of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bound {
    /// In milliseconds.
    pub ms: u64,
    /// A removed VM has left it. The next VM with a bound takes its place.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_inherited: bool,
}

impl Bound {
    /// The bound that a user has asked for; `None` for [`OFF`](blixard_api::standby::OFF).
    pub fn chosen(ms: u64) -> Option<Self> {
        (ms > 0).then_some(Self { ms, is_inherited: false })
    }
}

/// A failover that has begun a placement of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The placement.
    pub epoch: u64,
    /// The lost node, which has the diverged disks.
    pub from: NodeId,
    /// The instant that the copy showed, in milliseconds of Unix time.
    pub copy_at_ms: u64,
    /// The copy that has become its own disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<VmId>,
}

impl StandbyRecord {
    /// Whether the copy has all disks at one instant, as far as the log knows.
    pub fn is_usable(&self) -> bool {
        self.node.is_some()
            && self.disks.iter().any(|disk| disk.was_current)
            && self.disks.iter().all(|disk| disk.was_current || disk.is_new)
    }

    /// Whether the copy may be the last good state of a disk. Only a user may then give it up or change it.
    pub fn is_last_good(&self) -> bool {
        self.disks.iter().any(|disk| disk.is_damaged && disk.was_current)
    }

    /// Whether [`StandbyChange::Damaged`] would change nothing.
    pub fn knows_damage(&self) -> bool {
        self.disks.iter().all(|disk| disk.is_damaged)
    }

    /// The size of the copy in MiB.
    pub fn size_mib(&self) -> u64 {
        self.disks.iter().fold(0, |sum, disk| sum.saturating_add(disk.size_mib))
    }

    /// The ids of its VMs and volumes. Some occur twice.
    pub fn ids(&self) -> impl Iterator<Item = VmId> {
        self.members.iter().map(|vm| vm.id).chain(self.disks.iter().map(|disk| disk.disk))
    }

    /// The command that changes it while it has its present claim.
    pub fn change(&self, change: StandbyChange) -> crate::Command {
        crate::Command::Standby(StandbyCommand::Change { id: self.id, claim: self.claim, change })
    }
}

impl Record for StandbyRecord {
    type Key = StandbyId;

    fn key(&self) -> StandbyId {
        self.id
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.index_standby(self);
    }
}
