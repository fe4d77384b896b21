//! What the loss of a host costs, and the removal of a node whose host is gone for good.
//!
//! A removal records what its user has agreed to lose, and drops nothing else. A restore replaces its VMs and
//! volumes only when it has their data, so one that fails leaves them and the node as they are.

mod apply;
mod steps;
mod view;

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::backup::BackupSubject;
use blixard_api::placement::{Condition, Constraint};
use blixard_api::{BackupId, ProjectName, StandbyId, VmId, VolumeId};
use serde::{Deserialize, Serialize};

pub use self::steps::Step;
pub use self::view::{Exposed, LastBackup, UsableCopy};
use crate::application::rollout::Author;
use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{Command, NodeId, State};

owns!(RemovalRecord);

/// Maximum number of ended removals that clients can read.
const ENDED_MAX: usize = 16;

/// The removal of a lost node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalRecord {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The revision at which the removal began.
    pub revision: u64,
    /// The node's suspicion at that time. Another one means that it has answered since.
    pub suspicion: u64,
    /// In whose name the cluster restores backups.
    pub author: Author,
    /// The restores that have not ended, in their order.
    pub restores: Vec<PlannedRestore>,
    /// The VMs and volumes that are removed.
    pub give_up: BTreeSet<VmId>,
    /// The copies that were behind, and whose promotion it has begun. None is tried twice.
    pub promoted: BTreeSet<StandbyId>,
    /// When it began, in milliseconds of Unix time.
    pub began_at_ms: u64,
    /// When it ended.
    pub ended_at_ms: Option<u64>,
    /// What has failed.
    pub problems: Vec<String>,
    /// What else its user should know.
    pub notes: Vec<String>,
}

impl Record for RemovalRecord {
    type Key = NodeId;

    fn key(&self) -> NodeId {
        self.node
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

impl RemovalRecord {
    /// The command that advances this removal, and no later one.
    pub fn command(&self, change: RemovalChange) -> Command {
        LossCommand::Advance { node: self.node, revision: self.revision, change }.into()
    }
}

/// The restore of what a lost node had from one backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedRestore {
    /// The id that the restore gets.
    pub id: VmId,
    /// Its project.
    pub project: ProjectName,
    /// The backup.
    pub backup: BackupId,
    /// The VMs and volumes.
    pub only: Vec<BackupSubject>,
    /// One of these VMs was to run.
    pub starts: bool,
}

/// A user's request to remove a lost node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewRemoval {
    /// The node.
    pub node: NodeId,
    /// See [`RemovalRecord::author`].
    pub author: Author,
    /// The VMs and volumes that are restored.
    pub restore: BTreeSet<VmId>,
    /// Those that are removed.
    pub give_up: BTreeSet<VmId>,
    /// A random id, from which those of the restores count up.
    pub first_id: VmId,
    /// See [`RemovalRecord::notes`].
    pub notes: Vec<String>,
}

/// A command about a lost node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossCommand {
    /// Begins a removal, in place of an earlier one of this node.
    Begin(NewRemoval),
    /// The leader takes a step.
    Advance {
        /// The node.
        node: NodeId,
        /// See [`RemovalRecord::revision`].
        revision: u64,
        /// The step.
        change: RemovalChange,
    },
}

/// A step of a removal. All but the last two are refused once the node has answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalChange {
    /// The node's lease has ended, and the user vouches that nothing runs there.
    Vouch,
    /// Uses a copy that is behind.
    Promote(StandbyId),
    /// Frees a VM from a constraint that names the node.
    Unpin(VmId),
    /// Gives another node a VM that has no data to take along.
    Rehome(VmId, NodeId),
    /// Removes these VMs and volumes of the node.
    Forget(Vec<VmId>),
    /// The restore with this id has ended, with this problem.
    Restored(VmId, Option<String>),
    /// Ends the removal, with this problem.
    End(Option<String>),
}

impl LossCommand {
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Begin(_) => "remove_lost_node",
            Self::Advance { .. } => "advance_removal",
        }
    }
}

impl From<LossCommand> for Command {
    fn from(command: LossCommand) -> Self {
        Self::Loss(Box::new(command))
    }
}

/// Why a command about a lost node is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LossRefusal {
    /// The node with this name is not lost.
    #[error("the node {0} answers, or has only just stopped")]
    Answers(String),
    /// The request does not say what happens to this VM or volume, or asks for a backup that it lacks.
    #[error("{0} cannot come back as the request expects")]
    Unagreed(String),
    /// The removal has ended, was replaced, or does not allow the step.
    #[error("the removal of the node has changed")]
    Changed,
}

impl State {
    /// Whether the host with the data of this VM or volume is one that an operator has declared down.
    pub fn is_lost_for_good(&self, id: VmId) -> bool {
        let volume = self.volume(VolumeId::from_untyped(id)).filter(|volume| volume.storage.is_none());
        let node = self.vm(id).filter(|vm| !vm.is_portable()).map(|vm| vm.node).or_else(|| volume?.node);
        node.and_then(|node| self.node(node)).is_some_and(|node| node.offer.vouched)
    }

    /// Whether a constraint allows only a node that an operator has declared down.
    pub fn names_lost_node(&self, constraint: &Constraint) -> bool {
        let Condition::Equal(name) = &constraint.is else { return false };
        constraint.key == "node" && self.node_named(name).is_some_and(|node| node.offer.vouched)
    }

    /// The removals that have not ended.
    pub fn active_removals(&self) -> impl Iterator<Item = &Arc<RemovalRecord>> {
        self.removals.values().filter(|record| record.ended_at_ms.is_none())
    }

    /// The newest removal of a node with this name.
    pub fn removal_named(&self, name: &str) -> Option<&Arc<RemovalRecord>> {
        self.removals.values().filter(|record| record.name == name).max_by_key(|record| record.revision)
    }
}

#[cfg(test)]
pub(crate) mod tests;
