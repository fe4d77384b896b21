//! Why commands about named volumes are refused.

use blixard_api::{ProjectName, VolumeId};
use serde::{Deserialize, Serialize};

use crate::{Refusal, ShareRefusal};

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
        project: ProjectName,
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
        project: ProjectName,
        /// How many more there are.
        more: usize,
    },
}

impl From<VolumeRefusal> for Refusal {
    fn from(refusal: VolumeRefusal) -> Self {
        Self::Volume(refusal)
    }
}
