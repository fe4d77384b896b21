//! Why a command that concerns a storage is refused, and what the user can do.

use serde::{Deserialize, Serialize};

use crate::Refusal;

/// Why a command that concerns a storage was refused. A `subject` is a volume's name or `vm:NAME`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StorageRefusal {
    /// There is no such storage.
    #[error("there is no storage {0:?}")]
    Unknown(String),
    /// Another pool has this name.
    #[error("a storage named {0:?} exists already, with another pool")]
    NameTaken(String),
    /// The name stands for the hosts' own disks.
    #[error("the name \"local\" stands for the disks of the hosts")]
    Reserved,
    /// The cluster has the maximum number of storages.
    #[error("the limit of {0} storages is reached")]
    TooMany(usize),
    /// Something needs a storage that is to be removed.
    #[error("{user} needs the storage {storage:?}")]
    Needed {
        /// The storage.
        storage: String,
        /// What needs it, in words.
        user: String,
    },
    /// The pool still has the images of deleted volumes.
    #[error("no node has deleted the images of {count} removed volumes from the storage {storage:?} yet")]
    Deleting {
        /// The storage.
        storage: String,
        /// How many.
        count: usize,
    },
    /// No node can use these storages.
    #[error("no node can use the storage {}", .0.join(" together with "))]
    NoNode(Vec<String>),
    /// This node cannot use the storage.
    #[error("node {node} cannot use the storage {storage:?}: {why}")]
    NoAccess {
        /// The storage.
        storage: String,
        /// Name of the node.
        node: String,
        /// What the node has reported.
        why: String,
    },
    /// A volume cannot leave its node because of a VM.
    #[error("the VM {vm:?} uses the volume {volume:?} on node {node}, and its readers must be on one node")]
    Held {
        /// Name of the volume.
        volume: String,
        /// Name of the VM.
        vm: String,
        /// Name of the node.
        node: String,
    },
    /// A volume cannot leave its node before a copy or an import is complete.
    #[error("the volume {volume:?} stays on node {node} until {unfinished:?} is complete")]
    Unfinished {
        /// Name of the volume.
        volume: String,
        /// Name of the unfinished volume, which may be the same.
        unfinished: String,
        /// Name of the node.
        node: String,
    },
    /// A host that has not answered since a restore may use the volume.
    #[error("the cluster was restored, and a host that has not answered since may use the volume {0:?}")]
    Unconfirmed(String),
    /// Something exists on another storage than the request names.
    #[error("{subject} is on the storage {is}, not on {wanted}")]
    Elsewhere {
        /// The volume or the disk.
        subject: String,
        /// Its storage.
        is: String,
        /// The storage of the request.
        wanted: String,
    },
    /// Only hosts can serve shared volumes.
    #[error("{0:?} is a shared volume, and those cannot be on a storage")]
    Shared(String),
    /// A kept disk is local.
    #[error("a kept disk is on its host, so it cannot become the volume {0:?} on a storage")]
    Kept(String),
    /// Snapshots with memory have only local disks.
    #[error("the VM {0:?} has or had a disk on a storage, so its memory cannot be forked, saved or restored")]
    Memory(String),
    /// The volume is the disk of a VM.
    #[error("the volume {volume:?} is the disk of the VM {vm:?}")]
    OwnDisk {
        /// Name of the volume.
        volume: String,
        /// Name of the VM.
        vm: String,
    },
    /// The disk of the VM takes the place of one volume.
    #[error("a VM whose disk is on a storage can mount at most {0} volumes")]
    TooManyMounts(usize),
    /// This subject is being moved.
    #[error("{0} is being moved to another storage")]
    Moving(String),
    /// The node that would make the copy of a move does not work.
    #[error("node {0} would have to copy the data, and it or its agent does not answer")]
    NodeAway(String),
    /// There is nothing to cancel.
    #[error("it is not being moved; a move may have just ended")]
    NotMoving,
    /// The subject is where it is to go.
    #[error("{subject} is on the storage {storage} already")]
    Arrived {
        /// The volume or the disk.
        subject: String,
        /// Its storage.
        storage: String,
    },
    /// A VM has no disk of its own that could be moved.
    #[error("the VM {vm:?} has its files on the volume {volume:?}")]
    Root {
        /// Name of the VM.
        vm: String,
        /// Name of the volume.
        volume: String,
    },
    /// A local volume must be on the node of all its VMs.
    #[error("{subject} would be on the disk of node {node}, but the VM {vm:?} mounts it and is not there")]
    UserElsewhere {
        /// The volume or the disk.
        subject: String,
        /// Name of the node.
        node: String,
        /// Name of the VM.
        vm: String,
    },
}

/// What kind of error a refusal is for a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    /// The request names something that does not exist.
    NotFound,
    /// The name is taken.
    Exists,
    /// The request is wrong in any state.
    Invalid,
    /// The present state does not allow it.
    Conflict,
}

impl StorageRefusal {
    /// What kind of error it is.
    pub fn kind(&self) -> RefusalKind {
        match self {
            Self::Unknown(_) => RefusalKind::NotFound,
            Self::NameTaken(_) => RefusalKind::Exists,
            Self::Reserved | Self::Shared(_) | Self::TooManyMounts(_) => RefusalKind::Invalid,
            _ => RefusalKind::Conflict,
        }
    }

    /// What the user can do.
    pub fn next_step(&self) -> Option<String> {
        Some(match self {
            Self::Unknown(_) | Self::TooMany(_) => "blixard storage ls".into(),
            Self::NameTaken(_) | Self::Reserved => "choose another name".into(),
            Self::Needed { .. } => {
                "remove or change it first; blixard volume move takes data elsewhere".into()
            }
            Self::Deleting { storage, .. } => {
                format!("wait, or leave the images in the pool: blixard storage rm --force {storage}")
            }
            Self::NoNode(storages) => format!("blixard storage inspect {}", storages.first()?),
            Self::NoAccess { storage, .. } => format!("blixard storage inspect {storage}"),
            Self::Held { vm, .. } => format!("blixard stop {vm}"),
            Self::Unfinished { unfinished, .. } => format!("wait; see blixard volume inspect {unfinished}"),
            Self::Unconfirmed(_) => "blixard cluster restore status".into(),
            Self::Elsewhere { subject, wanted, .. } => {
                format!("blixard volume move {subject} --storage {wanted}")
            }
            Self::Shared(_) => "use --storage local".into(),
            Self::Kept(_) => "give it another name, and then use blixard volume move".into(),
            Self::Memory(vm) => format!("take a snapshot without memory: blixard snapshot {vm}"),
            Self::OwnDisk { vm, .. } => {
                format!("blixard update --disk SIZE {vm} enlarges it; a snapshot copies it")
            }
            Self::NodeAway(node) => format!("wait for it; see blixard node inspect {node}"),
            Self::TooManyMounts(_) => "mount fewer volumes".into(),
            Self::Moving(subject) => format!("wait, or: blixard volume move {subject} --cancel"),
            Self::Root { volume, .. } => format!("blixard volume move {volume} --storage NAME"),
            Self::UserElsewhere { vm, .. } => {
                format!("name the node of {vm} with --node, or remove the volume from its mounts")
            }
            Self::NotMoving | Self::Arrived { .. } => return None,
        })
    }
}

impl From<StorageRefusal> for Refusal {
    fn from(refusal: StorageRefusal) -> Self {
        Self::Storage(refusal)
    }
}
