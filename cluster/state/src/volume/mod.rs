//! Named volumes: their records, and the commands that change them.

mod anonymous;
pub(crate) mod apply;
mod create;
mod forked;
pub(crate) mod kept;
pub(crate) mod mounts;
mod refusal;
mod root;
pub mod saved;
pub(crate) mod stack;
mod store;
pub mod ties;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::SavedPlan;
use blixard_api::vm::{Desired, Phase};
use blixard_api::{ProjectName, VmId, VolumeId};
use serde::{Deserialize, Serialize};

pub use self::refusal::VolumeRefusal;
pub(crate) use self::store::Volumes;
use crate::changes::Item;
use crate::content::disk_image::DiskImage;
use crate::table::{Record, is_zero};
use crate::{NodeId, State, VmRecord};

/// Maximum number of volumes in the cluster.
pub const VOLUMES_MAX: usize = 200_000;
/// Maximum number of volumes on one node: as many as one plan may list.
pub const NODE_VOLUMES_MAX: usize = blixard_agent_api::plan::VOLUMES_MAX;
/// Most bytes that a volume adds to a plan.
pub(crate) const VOLUME_PLAN_BYTES: u64 = 600;

/// A named volume. Snapshots and clones are volumes too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Identity, which no VM has.
    pub id: VolumeId,
    /// Its project.
    pub project: ProjectName,
    /// Name, unique in the project. That of a snapshot is `SOURCE@NAME`.
    pub name: String,
    /// Size in MiB.
    pub size_mib: u64,
    /// Its node. Only a move changes that of a local volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Counts its changes by users, from 1.
    pub generation: u64,
    /// When it was created, in milliseconds of Unix time. For a complete copy: when its data was copied.
    pub created_at_ms: u64,
    /// Labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Its node has reported that it exists. This stays set: a volume that is missing later is lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exists: bool,
    /// Why it does not exist, or does not have its size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// What it was copied from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<Original>,
    /// The image of the last VM that had it at `/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_image: Option<DiskImage>,
    /// It is a snapshot, which no VM can mount.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// Its content comes from a user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub import: bool,
    /// Several VMs of its node can write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// Generation of the first plan of its node in which it is removed; 0 unless a user has deleted it. Its
    /// name is free from then on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removed_since: u64,
    /// It was created without a size, and grows when it gets full. A snapshot passes this on to its clones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grows: bool,
    /// Its storage, which never changes. Absent: the disk of its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// The fencing token of a volume on a storage. It rises with each change of its node.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub claim: u64,
    /// It is the hidden copy of a move, or what a move has deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_move: bool,
    /// The ids that it had before it was moved, the newest first. Its backups have those.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_ids: Vec<VmId>,
    /// It was the disk of a removed VM, and has this time for `upgrade/expiry.rs`; otherwise 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub expires_at_ms: u64,
    /// The bound of its standby copy. Without one, it still has the copy of a VM that mounts it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<crate::standby::Bound>,
}

impl Record for VolumeRecord {
    type Key = VolumeId;

    fn key(&self) -> VolumeId {
        self.id
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        if self.is_listed() { vec![Item::Volume(Arc::clone(self))] } else { Vec::new() }
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.index_volume(self);
    }
}

impl VolumeRecord {
    /// Whether it has its name.
    pub(crate) fn is_listed(&self) -> bool {
        self.removed_since == 0 && !self.is_move
    }

    fn snapshot_of(&self) -> Option<VmId> {
        self.copy_of.as_ref().filter(|_| self.snapshot).map(|of| of.id)
    }

    /// Whether it is a copy that will never be complete, because its original has left.
    pub(crate) fn is_given_up(&self) -> bool {
        !self.exists && self.copy_of.as_ref().is_some_and(|of| of.has_left)
    }

    /// The volume or disk that its node has yet to copy.
    pub(crate) fn awaited_source(&self) -> Option<VmId> {
        self.copy_of
            .as_ref()
            .filter(|of| !self.exists && self.removed_since == 0 && !of.has_left)
            .map(Original::source)
    }

    /// The volume or VM that is now being copied to this volume. A copy that has a problem does not count,
    /// because it may never be complete.
    pub(crate) fn copies(&self) -> Option<VmId> {
        let is_under_way = !self.exists && self.problem.is_none() && self.removed_since == 0;
        self.copy_of.as_ref().filter(|_| is_under_way).map(|of| of.id)
    }
}

/// What a volume was copied from. It may be gone by now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Original {
    /// The volume, or the VM with the disk.
    pub id: VmId,
    /// Its name at that time.
    pub name: String,
    /// It is a VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_vm: bool,
    /// The VM is a snapshot with memory, and this is the copy in it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved: Option<SavedPlan>,
    /// The image below it at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<DiskImage>,
    /// The volume that was the own disk of the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeId>,
    /// It has left the node before the copy was complete, so the copy is given up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_left: bool,
}

impl Original {
    /// A volume as an original.
    pub(crate) fn of(id: VmId, name: &str, image: Option<DiskImage>) -> Self {
        Self { id, name: name.to_owned(), is_vm: false, saved: None, image, volume: None, has_left: false }
    }

    /// The id under which agents know the data.
    pub fn source(&self) -> VmId {
        self.volume.map_or(self.id, VolumeId::untyped)
    }

    /// Whether it is this volume.
    pub(crate) fn is(&self, volume: VolumeId) -> bool {
        self.id == volume.untyped()
    }
}

/// A volume to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVolume {
    /// Identity.
    pub id: VolumeId,
    /// Project.
    pub project: ProjectName,
    /// Name, checked by the proposer.
    pub name: String,
    /// Size in MiB. Absent: that of the original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_mib: Option<u64>,
    /// Its node. Absent: that of the original, or of the first VM that uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The volume, or the VM with the disk, that it is a copy of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<VmId>,
    /// It is a snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// Its content comes from a user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub import: bool,
    /// Several VMs of its node can write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// It grows when it gets full, although it has a size.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grows: bool,
    /// Its node has kept it under this id, so it exists already.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kept: bool,
    /// It takes the place of the volume with its name. Its node keeps the old one, or that becomes a snapshot
    /// if it is on a storage.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// A storage or `local`. Absent: that of the replaced volume, or of the original, or the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// The bound of its standby copy in milliseconds, or 0 for none. Absent: that of the replaced volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_ms: Option<u64>,
}

/// A change of named volumes or kept disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeCommand {
    /// Creates a volume. Legal if id and name are free, its original exists on the same node, and there is
    /// room. Repeating it with the same id and name returns that volume.
    Create(Box<NewVolume>),
    /// Grows a volume. Legal if its node has room.
    Grow {
        /// The volume.
        id: VolumeId,
        /// New size in MiB.
        size_mib: u64,
        /// Refuse the command if the volume has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Deletes a volume with its data, because a user asks for it. Legal if no VM mounts it, not even a
    /// stopped one, and no job will.
    Delete {
        /// The volume.
        id: VolumeId,
        /// Delete its snapshots too.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        snapshots: bool,
        /// Refuse the command if the volume has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Removes the record of a deleted volume whose node confirmed that nothing of it is left.
    Forget {
        /// The volume.
        id: VolumeId,
    },
    /// Records what a node reports about a volume. Has no effect if the volume is not there.
    Report {
        /// The volume.
        id: VolumeId,
        /// The reporting node.
        node: NodeId,
        /// It is on disk.
        exists: bool,
        /// What is wrong with it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        problem: Option<String>,
    },
    /// Records that a copy exists, and when its data was copied.
    Copied {
        /// The volume.
        id: VolumeId,
        /// The reporting node.
        node: NodeId,
        /// The moment, in milliseconds of Unix time.
        at_ms: u64,
    },
    /// Records how the kept disks of a node have changed.
    ReportKept {
        /// The reporting node.
        node: NodeId,
        /// New and changed disks.
        put: Vec<kept::KeptRecord>,
        /// Disks that are no longer kept.
        gone: BTreeSet<VmId>,
    },
}

impl VolumeCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Create(_) => "create_volume",
            Self::Grow { .. } => "grow_volume",
            Self::Delete { .. } => "delete_volume",
            Self::Forget { .. } => "forget_volume",
            Self::Report { .. } => "report_volume",
            Self::Copied { .. } => "report_copy",
            Self::ReportKept { .. } => "report_kept_disks",
        }
    }

    /// See [`Command::may_be_repeated`](crate::Command::may_be_repeated).
    pub fn may_be_repeated(&self) -> bool {
        !matches!(self, Self::Grow { .. } | Self::Delete { .. })
    }
}

impl VmRecord {
    /// Whether it can write to its volumes now, or will without another request of a user.
    pub fn holds_volumes(&self) -> bool {
        // A suspended fork has its file systems mounted.
        let ended = self.has_ended() && self.observed.phase != Phase::Suspended;
        // A restored guest that has not run yet also has them mounted.
        let continues = self.never_forked() && self.fork.is_some_and(|fork| fork.with_volumes);
        !ended || self.restarts_by_itself() || (continues && self.desired != Desired::Gone)
    }
}
