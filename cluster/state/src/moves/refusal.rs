//! Why a move, a pause or a suspension is refused, and what the user can do.

use blixard_api::MoveId;
use serde::{Deserialize, Serialize};

use crate::Refusal;

/// Why a move, a pause or a suspension was refused. Fields that are texts have names, except for `why`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum MoveRefusal {
    #[error("there is no move {0}")]
    Unknown(MoveId),
    #[error("the id {0} belongs to another move")]
    IdTaken(MoveId),
    #[error("the VM or volume does not exist")]
    NoSubject,
    #[error("the limit of {0} unfinished moves is reached")]
    TooMany(usize),
    #[error("the agent of node {0} is too old to move, pause or suspend VMs")]
    #[serde(rename = "OldAgent")]
    NotReported(String),
    #[error("node {0} does not answer, or its agent does not work")]
    NodeAway(String),
    #[error("the cluster was restored, and nothing moves until that is finished")]
    Restored,
    #[error("node {0} is not being drained")]
    NotDrained(String),
    #[error("{name:?} is being moved already")]
    Moving { name: String, id: MoveId },
    #[error("the VM {vm:?} {why}")]
    Unsettled { vm: String, why: String },
    #[error("{name:?} cannot move until {work} is complete")]
    Busy { name: String, work: String },
    #[error("{name:?} cannot move, because its copy {copy:?} has failed")]
    FailedCopy { name: String, copy: String },
    #[error("the volume {volume:?} cannot move, because its node has failed to create it: {why}")]
    FailedVolume { volume: String, why: String },
    #[error("a move of {0:?} would delete its standby copy, which is kept because its host has lost writes")]
    Damaged(String),
    #[error("the VM {0:?} uses a folder of its host")]
    Shares(String),
    #[error("the VM {0:?} has devices of its host. Their state cannot be saved, so neither can its memory")]
    Devices(String),
    #[error("the VM {vm:?} publishes a port on the address {address} of its host")]
    Port { vm: String, address: String },
    #[error("the fork {0:?} has not continued from its snapshot")]
    Unforked(String),
    #[error("a restore or an attach of the disk of the VM {0:?} has not finished")]
    Exchanging(String),
    #[error("the volume {0:?} has no data yet, and gets the node of its first VM")]
    Unplaced(String),
    #[error("the volume {0:?} is on a storage, and follows its VMs by itself")]
    Stored(String),
    #[error("the VM {vm:?} {why}, so it must not be restarted. It cannot move live: {reason}")]
    OnlyLive { vm: String, why: String, reason: String },
    #[error("{name:?} cannot move without a restart: {reason}")]
    NeedsRestart { name: String, reason: String },
    #[error("{name:?} is on node {node} already")]
    Arrived { name: String, node: String },
    #[error("node {node} cannot take it: {why}")]
    Target { node: String, why: String },
    #[error("the move has failed: {0}")]
    Failed(String),
    #[error("the VMs of the move have not shut down yet")]
    Stopping,
    #[error("node {0} has taken over already")]
    HandedOver(String),
    #[error("the VM {0:?} is not running")]
    NotRunning(String),
    #[error("the VM {vm:?} is {is}")]
    Inactive { vm: String, is: String },
}

impl MoveRefusal {
    /// Whether the cause ends by itself.
    pub fn passes(&self) -> bool {
        matches!(
            self,
            Self::TooMany(_)
                | Self::NodeAway(_)
                | Self::Moving { .. }
                | Self::Unsettled { .. }
                | Self::Busy { .. }
                | Self::Stopping
        )
    }

    /// Whether something that the request names does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Unknown(_) | Self::NoSubject)
    }

    /// What the user can do.
    pub fn next_step(&self) -> Option<String> {
        Some(match self {
            Self::Unknown(_) => "blixard migrate --list".into(),
            Self::IdTaken(_) => "choose another id".into(),
            Self::TooMany(_) => "wait; see blixard migrate --list".into(),
            Self::Moving { .. } => {
                "wait for that move (blixard migrate --list), or end it with --cancel".into()
            }
            Self::NotReported(node) => format!("upgrade the host of node {node}, and restart its agent"),
            Self::NodeAway(node) => format!("wait for it; see blixard node inspect {node}"),
            Self::Restored => "blixard cluster restore status".into(),
            Self::Unsettled { vm, .. } => format!("wait; see blixard inspect {vm}"),
            Self::Busy { .. } | Self::Stopping => "try again later".into(),
            Self::FailedCopy { copy: volume, .. } | Self::FailedVolume { volume, .. } => {
                format!("remove it first: blixard volume rm {volume}")
            }
            Self::Damaged(_) => "use the copy or give it up; inspect shows how in standby.reason".into(),
            Self::Shares(vm) => format!("stop {vm}, and remove its shares with blixard update"),
            Self::Devices(vm) => {
                format!("stop it instead, or take a snapshot without memory: blixard snapshot {vm}")
            }
            Self::Port { vm, .. } => format!("publish the port without an address; see blixard update {vm}"),
            Self::Unforked(vm) => format!("blixard start {vm}"),
            Self::Exchanging(_) => "repeat that command first".into(),
            Self::OnlyLive { vm, .. } => format!("wait for its end, or: blixard stop {vm}"),
            Self::NeedsRestart { .. } => {
                "blixard migrate --restart VM stops the VMs, moves them and starts them again".into()
            }
            Self::Target { .. } => "choose another node; see blixard node ls".into(),
            Self::HandedOver(_) => "move it back when the move has ended".into(),
            Self::NotRunning(vm) => format!("wait until it is ready, or: blixard start {vm}"),
            Self::Stored(volume) => {
                format!("to put it on the disk of a node: blixard volume move {volume} --storage local")
            }
            Self::Inactive { vm, .. } => format!("let it continue first: blixard start {vm}"),
            Self::NoSubject
            | Self::NotDrained(_)
            | Self::Unplaced(_)
            | Self::Arrived { .. }
            | Self::Failed(_) => return None,
        })
    }
}

impl From<MoveRefusal> for Refusal {
    fn from(refusal: MoveRefusal) -> Self {
        Self::Move(refusal)
    }
}
