//! The commands that change schedules, and why they are refused.

use blixard_api::backup::BackupSubject;
use blixard_api::schedule::{ScheduleKind, ScheduleSpec};
use blixard_api::{ProjectName, VmId, VolumeId};
use serde::{Deserialize, Serialize};

use super::ScheduleRecord;
use crate::{Command, Refusal};

/// The times and the time zone with which a proposer has calculated.
pub type Times = (String, Option<String>);

/// A schedule to create or change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSchedule {
    /// Project.
    pub project: ProjectName,
    /// Name, checked by the proposer.
    pub name: String,
    /// Its settings, checked by the proposer.
    pub spec: ScheduleSpec,
    /// It runs more than 24 times a day.
    pub frequent: bool,
    /// Its first time from now on, in milliseconds of Unix time.
    pub next_ms: u64,
    /// A schedule with this name gets these settings, and keeps its id and its history.
    pub replace: bool,
}

/// A change of schedules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScheduleCommand {
    /// Creates or changes a schedule. Legal if its target exists, and a new one's subject too.
    Put(Box<NewSchedule>),
    /// Changes a schedule. Legal if it still has this id.
    Change {
        /// Its project.
        project: ProjectName,
        /// Its name.
        name: String,
        /// Its id.
        id: VmId,
        /// The change.
        change: ScheduleChange,
    },
}

/// A change of a schedule. Times are in milliseconds of Unix time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScheduleChange {
    /// Removes the schedule, and nothing that it has created.
    Delete,
    /// Suspends its runs and its retention.
    Pause,
    /// Lets a paused schedule continue.
    Resume {
        /// Its first time from now on.
        next_ms: Option<u64>,
    },
    /// Begins a run because a user asks for it. Legal if none is under way.
    Run,
    /// Begins or skips the run that is due. Has no effect if that has been done, or the times have changed.
    Due {
        /// When it was due.
        planned_ms: u64,
        /// The first time from now on.
        next_ms: Option<u64>,
        /// The times from which these follow.
        times: Times,
    },
    /// Corrects the time of the next run, under the conditions of [`Self::Due`].
    Move {
        /// The time that is planned.
        planned_ms: u64,
        /// The right time.
        next_ms: u64,
        /// The times from which it follows.
        times: Times,
    },
    /// Records the result of the newest run. Has no effect while its backup or snapshots are under way.
    End,
    /// Deletes the data of runs that retention does not keep.
    Expire {
        /// The [`History::expiry`](super::History::expiry) that the proposer saw. Otherwise nothing changes.
        expiry: u64,
        /// The runs.
        runs: Vec<VmId>,
        /// Further runs have expired, and must wait.
        more: bool,
    },
    /// Begins a [`Hold`](super::Hold). Legal if the snapshot exists, and no disk of the VM is being copied.
    Hold {
        /// The VM that is restored.
        vm: VmId,
        /// One snapshot of the run.
        snapshot: VolumeId,
    },
    /// Ends the hold for this VM, if there is one.
    Release(VmId),
    /// Begins its [`DiskHistory`](super::DiskHistory), unless it has one.
    FollowDisks,
}

impl ScheduleChange {
    /// The command that makes this change.
    pub fn of(self, schedule: &ScheduleRecord) -> Command {
        let (project, name) = (schedule.project.clone(), schedule.name.clone());
        ScheduleCommand::Change { project, name, id: schedule.id, change: self }.into()
    }
}

impl From<ScheduleCommand> for Command {
    fn from(command: ScheduleCommand) -> Self {
        Self::Schedule(Box::new(command))
    }
}

impl ScheduleCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        let Self::Change { change, .. } = self else { return "put_schedule" };
        match change {
            ScheduleChange::Delete => "delete_schedule",
            ScheduleChange::Pause | ScheduleChange::Resume { .. } => "pause_schedule",
            ScheduleChange::Run => "run_schedule",
            ScheduleChange::Due { .. } | ScheduleChange::Move { .. } => "plan_schedule",
            ScheduleChange::End => "end_schedule_run",
            ScheduleChange::Expire { .. } => "expire_schedule_runs",
            ScheduleChange::Hold { .. } | ScheduleChange::Release(_) => "hold_schedule_run",
            ScheduleChange::FollowDisks => "follow_schedule_disks",
        }
    }

    /// See [`Command::may_be_repeated`].
    pub fn may_be_repeated(&self) -> bool {
        use ScheduleChange::{Due, End, Expire, FollowDisks, Move};
        matches!(
            self,
            Self::Change { change: Due { .. } | Move { .. } | End | Expire { .. } | FollowDisks, .. }
        )
    }
}

/// Why a command about schedules was refused, or a run could not begin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ScheduleRefusal {
    /// There is no such schedule.
    #[error("there is no schedule {0:?}")]
    Unknown(String),
    /// Another schedule of the project has this name.
    #[error("a schedule named {0:?} exists already")]
    NameTaken(String),
    /// With another kind or subject, new copies would displace those of other data.
    #[error("the schedule {name:?} creates {kind}s of {subject}, and that cannot change")]
    OtherSubject {
        /// Its name.
        name: String,
        /// Its kind.
        kind: ScheduleKind,
        /// Its subject.
        subject: BackupSubject,
    },
    /// Its last run is under way.
    #[error("the last run of the schedule {0:?} has not ended")]
    Runs(String),
    /// The volume is not a snapshot of a schedule.
    #[error("{0:?} is not from a run of a schedule")]
    NoRun(String),
    /// A frequent schedule has a disk on a host where snapshots are not free.
    #[error(
        "{disk} is on node {node}, which has neither a thin pool nor reflinks, so a schedule may take its \
         snapshot at most 24 times a day"
    )]
    Frequent {
        /// The VM or the volume.
        disk: BackupSubject,
        /// Name of the node.
        node: String,
    },
    /// A limit is reached.
    #[error("the limit of {limit} {what} is reached")]
    TooMany {
        /// The limit.
        limit: usize,
        /// What it counts.
        what: String,
    },
}

impl From<ScheduleRefusal> for Refusal {
    fn from(refusal: ScheduleRefusal) -> Self {
        Self::Schedule(refusal)
    }
}
