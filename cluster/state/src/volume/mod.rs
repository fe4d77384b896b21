//! Named volumes: their records, the commands that change them, and why those are refused.

mod anonymous;
pub(crate) mod apply;
mod forked;
pub(crate) mod kept;
pub(crate) mod mounts;
mod root;
pub mod saved;
pub(crate) mod stack;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::SavedPlan;
use blixard_api::vm::{Desired, Phase};
use blixard_api::{VmId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::content::disk_image::DiskImage;
use crate::level::{ATTACHMENT_LEVEL, COPY_TIME_LEVEL, KEEP_DISK_LEVEL, SHARE_LEVEL};
use crate::table::{Record, is_zero};
use crate::{NodeId, Refusal, ShareRefusal, State, VmRecord, list_version};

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
    pub project: String,
    /// Name, unique in the project. That of a snapshot is `SOURCE@NAME`.
    pub name: String,
    /// Size in MiB.
    pub size_mib: u64,
    /// Its node. It never changes once it is set.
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
    /// The image of the last VM that had it at `/`. Recorded from feature level 18 on.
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
}

impl Record for VolumeRecord {
    type Key = VolumeId;

    fn key(&self) -> VolumeId {
        self.id
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        if self.removed_since == 0 { vec![Item::Volume(Arc::clone(self))] } else { Vec::new() }
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.index_volume(self);
    }
}

impl VolumeRecord {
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
    /// The VM is a snapshot with memory, and this is the copy in it. Recorded from feature level 14 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved: Option<SavedPlan>,
    /// The image below it at that time. Recorded from feature level 18 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<DiskImage>,
}

impl Original {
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
    pub project: String,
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
    /// Its node has kept it under this id, so it exists already.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kept: bool,
    /// It takes the place of the volume with its name. Its node keeps the old one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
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

    pub(crate) fn level(&self) -> u32 {
        match self {
            Self::Create(new) if new.shared => SHARE_LEVEL,
            Self::Copied { .. } => COPY_TIME_LEVEL,
            Self::ReportKept { .. } => KEEP_DISK_LEVEL,
            _ => ATTACHMENT_LEVEL,
        }
    }

    /// See [`Command::may_be_repeated`](crate::Command::may_be_repeated).
    pub fn may_be_repeated(&self) -> bool {
        !matches!(self, Self::Grow { .. } | Self::Delete { .. })
    }
}

/// Why a command about volumes was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum VolumeRefusal {
    /// There is no such volume.
    #[error("there is no volume {0:?}")]
    Unknown(String),
    /// Another volume of the project has this name.
    #[error("a volume named {0:?} exists already")]
    NameTaken(String),
    /// The id belongs to something else.
    #[error("the id {0} belongs to a VM or to another volume")]
    IdTaken(VolumeId),
    /// The volume has changed since the client read it.
    #[error("the volume has changed: its generation is now {now}")]
    Generation {
        /// The current generation.
        now: u64,
    },
    /// A VM writes to it, or reads while another one wants to write.
    #[error("the VM {vm:?} uses the volume {volume:?}, and only one VM at a time can write to it")]
    InUse {
        /// Name of the volume.
        volume: String,
        /// Name of the VM.
        vm: String,
    },
    /// VMs mount it.
    #[error("the VM {vm:?} has the volume {volume:?}")]
    Mounted {
        /// Name of the volume.
        volume: String,
        /// Name of one of the VMs.
        vm: String,
    },
    /// VMs of a job will mount it.
    #[error("the VMs of the job {job:?} have the volume {volume:?}")]
    MountedByJob {
        /// Name of the volume.
        volume: String,
        /// Name of the job.
        job: String,
    },
    /// Two volumes of a VM are on different nodes.
    #[error("the volume {volume:?} is on node {node}, and {other:?} on {other_node}: no VM can use both")]
    Apart {
        /// Name of one volume.
        volume: String,
        /// Name of its node.
        node: String,
        /// Name of the other volume.
        other: String,
        /// Name of the other node.
        other_node: String,
    },
    /// The original of a copy is on another node than was asked for.
    #[error("{original:?} is on node {node}, and a copy is made on the same node")]
    OriginalElsewhere {
        /// Name of the original.
        original: String,
        /// Name of its node.
        node: String,
    },
    /// The volume would become smaller, or smaller than its original.
    #[error("{name:?} has {has} MiB, and volumes cannot shrink")]
    Shrinks {
        /// Name of the volume or of its original.
        name: String,
        /// Its size in MiB.
        has: u64,
    },
    /// Snapshots are never changed, so no VM can mount them.
    #[error("{0:?} is a snapshot, which never changes")]
    IsSnapshot(String),
    /// Its node has not created it, or it never had a node.
    #[error("{0:?} has no data yet")]
    Empty(String),
    /// It waits for the content of an import.
    #[error("the import of the volume {0:?} is not complete")]
    Importing(String),
    /// A copy of it is being made.
    #[error("{volume:?} is being copied to {copy:?}")]
    Copied {
        /// Name of the original.
        volume: String,
        /// Name of the copy.
        copy: String,
    },
    /// The cluster or the node has the maximum number of volumes.
    #[error("the limit of {0} volumes is reached")]
    TooMany(usize),
    /// VMs with volumes cannot be forked, because the fork would write to them too.
    #[error("the VM {0:?} has volumes, so it cannot be forked")]
    Fork(String),
    /// A snapshot with volumes cannot be started or forked, because that VM would need volumes of its own.
    #[error("the snapshot {snapshot:?} contains volumes, so only its own VM can continue from it")]
    OnlyRestored {
        /// Name of the snapshot.
        snapshot: String,
        /// Name of its VM, if that still exists.
        vm: Option<String>,
    },
    /// The guest of a snapshot expects other volumes than its VM has now.
    #[error("the VM {vm:?} had different mounts when the snapshot {snapshot:?} was made")]
    OtherMounts {
        /// Name of the VM.
        vm: String,
        /// Name of the snapshot.
        snapshot: String,
        /// The mounts of that time, each as `VOLUME:PATH[:ro]`.
        mounts: Vec<String>,
    },
    /// Another VM uses a volume that a snapshot would replace.
    #[error("the VM {vm:?} uses the volume {volume:?}, which the snapshot would replace")]
    Shared {
        /// Name of the volume.
        volume: String,
        /// Name of the other VM.
        vm: String,
    },
    /// Two volumes have the same serial number, because one has replaced the other.
    #[error("{volume:?} and {other:?} are versions of the same disk, and a guest cannot tell them apart")]
    SameSerial {
        /// Name of one volume.
        volume: String,
        /// Name of the other volume.
        other: String,
    },
    /// Together with its kept disks, the project would exceed its quota.
    #[error(
        "project {project:?} has a quota of {limit} MiB of disk, and would have {total} with its kept disks"
    )]
    KeptOverQuota {
        /// Its name.
        project: String,
        /// The limit in MiB.
        limit: u64,
        /// How much it would use, in MiB.
        total: u64,
        /// How much of that is kept already, in MiB.
        kept: u64,
    },
    /// Something cannot be shared.
    #[error("{0}")]
    Sharing(ShareRefusal),
    /// A node that is to be removed has volumes.
    #[error("the node has the volume {volume:?} of project {project:?}, and {more} more")]
    OnNode {
        /// Name of one volume.
        volume: String,
        /// Its project.
        project: String,
        /// How many more there are.
        more: usize,
    },
}

impl From<VolumeRefusal> for Refusal {
    fn from(refusal: VolumeRefusal) -> Self {
        Self::Volume(refusal)
    }
}

/// Indexes of volumes, derived from the records of volumes and VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct VolumeIndex {
    /// Volumes that are not deleted, by project and name.
    pub(crate) names: BTreeMap<String, BTreeMap<String, VolumeId>>,
    /// VMs that mount a volume, by its project and name.
    pub(crate) users: BTreeMap<(String, String), BTreeSet<VmId>>,
    /// Volumes by node, also deleted ones.
    pub(crate) by_node: BTreeMap<NodeId, BTreeSet<VolumeId>>,
}

impl VolumeIndex {
    pub(crate) fn add(&mut self, volume: &VolumeRecord) {
        if volume.removed_since == 0 {
            self.names.entry(volume.project.clone()).or_default().insert(volume.name.clone(), volume.id);
        }
        if let Some(node) = volume.node {
            self.by_node.entry(node).or_default().insert(volume.id);
        }
    }

    pub(crate) fn remove(&mut self, volume: &VolumeRecord) {
        if volume.removed_since == 0
            && let Some(names) = self.names.get_mut(&volume.project)
        {
            names.remove(&volume.name);
            if names.is_empty() {
                self.names.remove(&volume.project);
            }
        }
        if let Some(node) = volume.node
            && let Some(ids) = self.by_node.get_mut(&node)
        {
            ids.remove(&volume.id);
            if ids.is_empty() {
                self.by_node.remove(&node);
            }
        }
    }

    pub(crate) fn add_user(&mut self, vm: &VmRecord) {
        for mount in &vm.attachments.mounts {
            self.users.entry((vm.project.clone(), mount.volume.clone())).or_default().insert(vm.id);
        }
    }

    pub(crate) fn remove_user(&mut self, vm: &VmRecord) {
        for mount in &vm.attachments.mounts {
            let key = (vm.project.clone(), mount.volume.clone());
            if let Some(users) = self.users.get_mut(&key) {
                users.remove(&vm.id);
                if users.is_empty() {
                    self.users.remove(&key);
                }
            }
        }
    }
}

impl VmRecord {
    /// Whether it can write to its volumes now, or will without another request of a user.
    pub fn holds_volumes(&self) -> bool {
        // A suspended VM has its file systems mounted.
        let ended = self.has_ended() && self.observed.phase != Phase::Suspended;
        // A restored guest that has not run yet also has them mounted.
        let continues = self.never_forked() && self.fork.is_some_and(|fork| fork.with_volumes);
        !ended || self.restarts_by_itself() || (continues && self.desired != Desired::Gone)
    }
}

impl State {
    /// A named volume. It may be deleted already and wait for its node.
    pub fn volume(&self, id: VolumeId) -> Option<&Arc<VolumeRecord>> {
        self.volumes.get(&id)
    }

    /// Whether a volume or a VM has this id. An agent keeps the disks of both under their ids.
    pub fn has_disk_id(&self, id: VmId) -> bool {
        self.vms.contains_key(&id) || self.volumes.contains_key(&VolumeId::from_untyped(id))
    }

    /// A volume by project and name.
    pub fn volume_named(&self, project: &str, name: &str) -> Option<&Arc<VolumeRecord>> {
        self.volumes.get(self.volume_index.names.get(project)?.get(name)?)
    }

    /// Volumes of a project in order of name, beginning after `after`.
    pub fn volumes_of<'a>(
        &'a self,
        project: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<VolumeRecord>> + use<'a> {
        use std::ops::Bound;
        let begin = after.map_or(Bound::Unbounded, |name| Bound::Excluded(name.to_owned()));
        let names = self.volume_index.names.get(project);
        names
            .into_iter()
            .flat_map(move |names| names.range((begin.clone(), Bound::Unbounded)))
            .filter_map(|(_, id)| self.volumes.get(id))
    }

    /// Volumes of a node, also deleted ones, in order of id.
    pub fn volumes_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<VolumeRecord>> {
        let ids = self.volume_index.by_node.get(&node);
        ids.into_iter().flatten().filter_map(|id| self.volumes.get(id))
    }

    /// VMs that mount the volume with this name, in order of id.
    pub fn users_of<'a>(
        &'a self,
        project: &str,
        volume: &str,
    ) -> impl Iterator<Item = &'a Arc<VmRecord>> + use<'a> {
        let ids = self.volume_index.users.get(&(project.to_owned(), volume.to_owned()));
        ids.into_iter().flatten().filter_map(|id| self.vms.get(id))
    }

    /// The version of the named volumes of a project.
    pub(crate) fn volumes_version(&self, project: &str) -> u64 {
        list_version::hash(
            self.volumes_of(project, None)
                .map(|volume| (list_version::id_key(volume.id.untyped()), volume.generation)),
        )
    }

    /// The version of a volume; 0 once it is deleted.
    pub(crate) fn volume_version(&self, id: VolumeId) -> u64 {
        let volume = self.volumes.get(&id).filter(|volume| volume.removed_since == 0);
        volume.map_or(0, |volume| volume.generation)
    }
}
