//! The commands about standby copies, and their refusals.

use blixard_api::{StandbyId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::{NodeId, Refusal};

/// A command about standby copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyCommand {
    /// Sets the bound of a volume. Legal for a local volume that is neither shared nor a snapshot.
    SetBound {
        /// The volume.
        volume: VolumeId,
        /// In milliseconds, checked by the proposer; 0 for none.
        bound_ms: u64,
        /// Refuse the command if the volume has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Changes a copy. Legal only under its present claim.
    Change {
        /// The copy.
        id: StandbyId,
        /// The claim that the proposer has seen.
        claim: u64,
        /// The change.
        change: StandbyChange,
    },
}

/// What happens to a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyChange {
    /// From the leader: a new, blank copy on this node replaces it. Legal while the source works.
    Assign {
        /// The node.
        node: NodeId,
    },
    /// From the source: it cannot keep the bound. Raises the claim.
    Behind {
        /// Why, for people.
        reason: String,
    },
    /// From the source: its host has lost writes to the disks. Raises the claim. A copy that has been current
    /// then stays as it is, until a user turns it off, replaces the disks or promotes it.
    Damaged,
    /// From the source: its VMM is armed with this claim, or none runs. When the source is lost, the state
    /// begins the promotion of a current copy by itself.
    Current {
        /// The newest confirmed cut.
        cut: u64,
    },
    /// From a person: it is to be used, whatever it lacks. Legal if it is usable and the source is lost.
    Promote,
    /// From the node of a copy that is being promoted: it takes no more cuts, and its disks show one instant.
    /// They become the disks of the group.
    Recovered {
        /// The cut that they show.
        cut: u64,
        /// Its instant, in milliseconds of Unix time.
        at_ms: u64,
    },
    /// From the node of the copy: it has no complete cut any more. The copy is behind, and not usable.
    Emptied {
        /// Why, for people.
        reason: String,
    },
    /// From the node of a copy that is being promoted: that has failed. The copy is behind, and the group
    /// waits for its host.
    Unusable {
        /// Why, for people.
        reason: String,
    },
}

impl StandbyCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        let Self::Change { change, .. } = self else { return "set_standby" };
        match change {
            StandbyChange::Assign { .. } => "assign_standby",
            StandbyChange::Behind { .. } => "standby_behind",
            StandbyChange::Damaged => "standby_damaged",
            StandbyChange::Current { .. } => "standby_current",
            StandbyChange::Promote => "promote_standby",
            StandbyChange::Recovered { .. } => "standby_recovered",
            StandbyChange::Emptied { .. } => "standby_emptied",
            StandbyChange::Unusable { .. } => "standby_unusable",
        }
    }

    /// See [`Command::may_be_repeated`](crate::Command::may_be_repeated).
    pub fn may_be_repeated(&self) -> bool {
        matches!(self, Self::Change { .. })
    }
}

/// Why a standby copy cannot be made or used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StandbyRefusal {
    /// The copy is gone, or has another claim or state by now.
    #[error("the standby copy has changed in the meantime")]
    Changed,
    /// Some data of the group could not be in a cut.
    #[error("a standby copy is not possible, because {0}")]
    Impossible(String),
    /// One VMM makes the cuts of a copy.
    #[error(
        "the volume {volume:?} shares a standby copy with the VM {vm:?}, and only one VM of a copy can run"
    )]
    Busy {
        /// The volume.
        volume: String,
        /// The VM that runs.
        vm: String,
    },
    /// Data on a storage shares no instant with a copy.
    #[error("data with a standby copy cannot move to a storage; turn the copy off first (--standby off)")]
    Storage,
    /// The source may still run the VM.
    #[error("node {0} is not down, so its disks are newer than their standby copy")]
    SourceNotLost(String),
    /// The copy has never been current.
    #[error("the standby copy was never complete")]
    Incomplete,
    /// The node has what may be the only copy.
    #[error("it has the standby copy of {subject}, whose own node {source_node} does not work")]
    LastCopy {
        /// The VM or volume.
        subject: String,
        /// Name of the node with the disks.
        source_node: String,
    },
}

impl From<StandbyRefusal> for Refusal {
    fn from(refusal: StandbyRefusal) -> Self {
        Self::Standby(refusal)
    }
}
