//! The commands about moves.

use blixard_api::{MoveId, ProjectName, ProjectStr, VolumeId};
use serde::{Deserialize, Serialize};

use super::{MoveCause, MoveFailure, MoveProgress, Subject};
use crate::{Command, NodeId};

/// A move to begin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMove {
    /// Identity.
    pub id: MoveId,
    /// Project of the subject.
    pub project: ProjectName,
    /// The VM or volume. Its whole group moves.
    pub subject: Subject,
    /// Further volumes of its node that move with their groups, from [`Group::tied`](super::Group::tied).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub with: Vec<VolumeId>,
    /// The target.
    pub to: NodeId,
    /// VMs that cannot move live may be restarted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_restart: bool,
    /// All running VMs are restarted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force_restart: bool,
    /// Time that a guest has to shut down, in milliseconds. Absent: that of its VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
    /// The nodes compare checksums in the pause.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verify: bool,
    /// What begins it.
    pub cause: MoveCause,
    /// The priority of the VM for which the move makes room, or 0. Until the move has ended, the source takes
    /// no VM of a lower priority.
    #[serde(default)]
    pub reserves: u16,
}

impl NewMove {
    /// A user's move that restarts no VM.
    pub fn new(id: MoveId, project: &ProjectStr, subject: Subject, to: NodeId) -> Self {
        Self {
            id,
            project: project.to_owned(),
            subject,
            with: Vec::new(),
            to,
            may_restart: false,
            force_restart: false,
            grace_ms: None,
            verify: false,
            cause: MoveCause::User,
            reserves: 0,
        }
    }
}

/// A step of a move. Each returns the move, and repeating it changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveCommand {
    /// Begins a move, and reserves room on its target.
    Begin(NewMove),
    /// The source reports what it has copied.
    Progress {
        /// The move.
        id: MoveId,
        /// What it has copied.
        progress: MoveProgress,
    },
    /// Gives the group to the target. Refused if the move has failed, or the target is not up.
    HandOver {
        /// The move.
        id: MoveId,
    },
    /// The target's agent has the group for good, so the source may delete its copy.
    Arrived {
        /// The move.
        id: MoveId,
    },
    /// The target's agent cannot show that it has all data. Ends the move, and the source keeps its copy.
    Unconfirmed {
        /// The move.
        id: MoveId,
    },
    /// The source has deleted its copy.
    Cleaned {
        /// The move.
        id: MoveId,
    },
    /// The source reports how long the guest was paused.
    Measured {
        /// The move.
        id: MoveId,
        /// The time in microseconds.
        pause_us: u64,
    },
    /// Ends a move, and leaves its group on the source. Refused after the handover.
    Fail {
        /// The move.
        id: MoveId,
        /// The reason for people.
        reason: String,
        /// The reason for programs.
        kind: MoveFailure,
    },
}

impl MoveCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Begin(_) => "begin_move",
            Self::HandOver { .. } => "hand_over_move",
            Self::Fail { .. } => "fail_move",
            Self::Progress { .. }
            | Self::Arrived { .. }
            | Self::Unconfirmed { .. }
            | Self::Cleaned { .. }
            | Self::Measured { .. } => "report_move",
        }
    }
}

impl From<MoveCommand> for Command {
    fn from(command: MoveCommand) -> Self {
        Self::Move(command)
    }
}
