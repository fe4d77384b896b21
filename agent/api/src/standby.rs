//! Standbys: copies of the disks of another host. The nodes carry all bytes, and an agent opens the disks.
//!
//! A *group* is the disks that share one instant. [`blixard_vmm_api::standby`] explains cuts and periods.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;

use blixard_project::ProjectName;
use blixard_vmm_api::{MoveId, VmId};
use serde::{Deserialize, Serialize};

/// Most disks that one request opens. The reply has a descriptor for each, and one more.
pub const OPENED_MAX: usize = 15;

/// The standby of a VM of this host. Such a VM freezes when the lease ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmStandby {
    /// The committed claim. It never falls while the VM has a VMM or saved memory. The agent disarms a VMM
    /// that was armed with a lower one.
    pub claim: u64,
    /// The longest span of writes that a failover may lose, in milliseconds.
    pub bound_ms: u64,
    /// The copy may be promoted without a user's word, so a new VMM begins armed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_current: bool,
}

/// The part of a plan about the disks of standbys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StandbyPlan {
    /// The groups of which this host keeps copies, by an id that names their journal. The agent deletes
    /// copies and journals that are not listed, unless the plan [keeps all](crate::HostPlan::keeps_all).
    /// A copy that a restored cluster does not know becomes a kept disk.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub groups: BTreeMap<VmId, GroupPlan>,
    /// For VMs and named volumes of this plan: the copy that becomes the disk. The node has applied its
    /// journal and closed it. A volume may have the id of its copy. The disk is lost if the copy is. An entry
    /// stays until [`HostReport::copies`](crate::HostReport::copies) lacks the copy, and may stay longer.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub promoted: BTreeMap<VmId, VmId>,
    /// VMs and named volumes that have left this host because their copies were promoted. Their disks become
    /// [diverged](crate::KeptDisk::diverged) kept disks, even if the plan lists them as removed. An entry
    /// stays until a report of such a plan lacks the VM or volume.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub diverged: BTreeSet<VmId>,
}

impl StandbyPlan {
    /// Whether it says nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The copies of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupPlan {
    /// Project of the disks.
    pub project: ProjectName,
    /// A copy that passes to another group keeps its content.
    pub copies: Vec<CopyPlan>,
}

/// The copy of one disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CopyPlan {
    /// Identity, which no VM, volume or other copy has or had.
    pub id: VmId,
    /// The VM or named volume with the original.
    pub of: VmId,
    /// A copy that is smaller grows.
    pub size_bytes: u64,
    /// The original has moved away from this host. If its old disk is still here, the copy is made of that
    /// instead of zeros, at the moment when the plan has it removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reuses_disk: bool,
}

/// The observed state of a copy that is planned, or not yet deleted or promoted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    /// Size in bytes; 0 while it does not exist.
    pub size_bytes: u64,
    /// Why it is not as planned. One sentence for people. The agent keeps trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A request about standbys. [`NotNow`](crate::ProblemKind::NotNow) says that it may succeed later.
///
/// Disks may have `O_DIRECT`: see [`DIRECT_ALIGNMENT`](crate::moves::DIRECT_ALIGNMENT).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum StandbyRequest {
    /// Source: open the disks of a group for reading. Returns [`StandbyReply::Running`] if a VMM writes to
    /// any of them; they must then include all that it writes to. Else returns [`StandbyReply::Resting`].
    Source {
        /// VMs and named volumes, at most [`OPENED_MAX`].
        disks: Vec<VmId>,
        /// The log has what [`StandbyReply::Damaged`] says, so the agent forgets it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        knows_damage: bool,
    },
    /// Source: the standby has confirmed a cut of these resting disks. Their next VMM continues the period,
    /// and begins armed. Refused if the period has ended. Returns [`StandbyReply::Done`].
    Settle {
        /// As in [`Self::Source`].
        disks: Vec<VmId>,
        /// As in [`StandbyReply::Resting`].
        period: u64,
    },
    /// Standby: open the copies of a group and its journal. Returns [`StandbyReply::Copies`].
    Copies {
        /// A key of [`StandbyPlan::groups`].
        group: VmId,
        /// Leave out this many copies. The reply has up to [`OPENED_MAX`] of the others.
        skip: usize,
    },
    /// Standby, as the target of a move that is prepared: replace the blank parts by the copies of their
    /// disks. The node has applied the journal and closed the copies. They are gone for the group, also if
    /// the move fails. Returns [`StandbyReply::Given`]. It can be repeated.
    GiveToMove {
        /// A key of [`StandbyPlan::groups`].
        group: VmId,
        /// The move.
        to: MoveId,
    },
}

/// The reply to a [`StandbyRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyReply {
    /// The request was carried out.
    Done,
    /// The descriptors are these disks, and then the VMM's [channel](blixard_vmm_api::standby), which
    /// replaces any earlier one. It closes when the VMM ends.
    Running {
        /// First those that the VMM writes to, in its order. Then the others, which do not change.
        disks: Vec<VmId>,
    },
    /// The descriptors are the disks, in the order of the request. What the node reads is a cut if the same
    /// request returns the same period afterwards.
    Resting {
        /// It ends when anything may have changed a disk, unless a VMM has had all its writes confirmed.
        period: u64,
        /// The disks are equal to the last confirmed cut of this period.
        has_cut: bool,
    },
    /// A VMM has lost writes to one of these disks, so the copy may be better. Nothing was opened.
    Damaged,
    /// The descriptors are these copies, and then the journal: a regular file for the node, empty at first.
    Copies(Vec<OpenCopy>),
    /// The VMs and volumes whose parts are copies now.
    Given(Vec<VmId>),
}

/// A copy that is open for reading and writing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenCopy {
    /// See [`CopyPlan::id`].
    pub id: VmId,
    /// Its size in bytes, which is less than planned while it cannot grow.
    pub size_bytes: u64,
    /// A random number, which is another one if the copy was lost and created again.
    pub birth: u64,
    /// It read as zeros when it was created. See [`CopyPlan::reuses_disk`].
    pub was_blank: bool,
}

/// A reply with its descriptors.
#[derive(Debug)]
pub struct Opened {
    /// The reply.
    pub reply: StandbyReply,
    /// The descriptors, which the reply explains.
    pub files: Vec<OwnedFd>,
}
