//! The commands about storages.

use blixard_api::{ProjectName, VmId, VolumeId};
use serde::{Deserialize, Serialize};

use super::{Access, Pool, Space};
use crate::{Command, NodeId, Resource};

/// A change of storages, or of where volumes are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageCommand {
    /// Adds a storage. Repeating it with the same pool changes nothing.
    Add {
        /// Name, checked by the proposer.
        name: String,
        /// The pool, checked by the proposer.
        pool: Pool,
    },
    /// Removes a storage, and leaves its pool as it is. Legal if nothing needs it.
    Remove {
        /// Name.
        name: String,
        /// Forget the deleted volumes whose images no node has deleted yet.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        force: bool,
    },
    /// Sets the default storage of a project or of the cluster.
    SetDefault {
        /// The project. Absent: the cluster.
        project: Option<ProjectName>,
        /// A storage or `local`. Absent: a project follows the cluster.
        storage: Option<String>,
    },
    /// Begins to move a volume or the disk of a VM. The report that the copy exists ends the move.
    Move(NewStorageMove),
    /// Deletes the copy of a move that has not ended.
    CancelMove {
        /// The project.
        project: ProjectName,
        /// The volume, or the VM with the disk.
        of: VmId,
    },
    /// Records what a node reports about a storage. Has no effect on another storage with the same name.
    Report {
        /// Name.
        name: String,
        /// See [`StorageRecord::revision`](super::StorageRecord::revision).
        revision: u64,
        /// The reporting node.
        node: NodeId,
        /// Whether it can use the storage.
        access: Access,
        /// The space of the pool, if that is news.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        space: Option<Space>,
    },
    /// Gives other nodes some of the idle volumes that this node cannot maintain.
    HandOver {
        /// The node.
        node: NodeId,
    },
    /// Deletes the disk of a removed VM, if its time is over and nothing needs it.
    Expire {
        /// The volume.
        id: VolumeId,
    },
}

/// A storage move to begin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewStorageMove {
    /// Identity of the copy, and of the volume afterwards.
    pub id: VolumeId,
    /// The project.
    pub project: ProjectName,
    /// The volume, or the VM with the disk.
    pub of: VmId,
    /// A storage or `local`.
    pub storage: String,
    /// The node that makes the copy, and has it if it is local.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
}

impl StorageCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Add { .. } => "add_storage",
            Self::Remove { .. } => "remove_storage",
            Self::SetDefault { .. } => "set_default_storage",
            Self::Move(_) => "move_volume",
            Self::CancelMove { .. } => "cancel_move",
            Self::Report { .. } => "report_storage",
            Self::HandOver { .. } => "hand_over_volumes",
            Self::Expire { .. } => "expire_volume",
        }
    }

    /// See [`Command::may_be_repeated`].
    pub(crate) fn may_be_repeated(&self) -> bool {
        !matches!(self, Self::Remove { .. } | Self::SetDefault { .. } | Self::CancelMove { .. })
    }

    /// See [`Command::configures`].
    pub(crate) fn configures(&self) -> Option<Resource> {
        match self {
            Self::Add { name, .. } | Self::Remove { name, .. } => Some(Resource::Storage(name.clone())),
            Self::SetDefault { project, .. } => {
                Some(project.clone().map_or(Resource::Cluster, Resource::Quota))
            }
            _ => None,
        }
    }
}

impl From<StorageCommand> for Command {
    fn from(command: StorageCommand) -> Self {
        Self::Storage(Box::new(command))
    }
}
