//! Schedules, which create backups or snapshots and remove old ones.
//!
//! The state reads no time zones. So the leader evaluates times and retention, and the state checks that each
//! of its commands still applies.

mod apply;
mod command;
mod expiry;
mod hold;
mod replaced;
mod snapshots;

use std::ops::Bound;
use std::sync::Arc;

use blixard_api::backup::SubjectKind;
use blixard_api::schedule::{ScheduleRun, ScheduleSpec};
use blixard_api::watch::Kind;
use blixard_api::{ProjectName, ProjectStr, VmId, VolumeId};
use serde::{Deserialize, Serialize};

pub use self::command::{NewSchedule, ScheduleChange, ScheduleCommand, ScheduleRefusal, Times};
pub use self::expiry::RunData;
pub use self::hold::Hold;
pub(crate) use self::hold::held_reason;
pub use self::replaced::DiskHistory;
pub use self::snapshots::Copies;
use crate::backup::TargetRecord;
use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{State, VmRecord};

owns!(ScheduleRecord);

/// Maximum number of schedules in the cluster.
const SCHEDULES_MAX: usize = 10_000;
/// Maximum number of schedules of one project.
const PROJECT_SCHEDULES_MAX: usize = 1_000;

/// A schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRecord {
    /// Identity. A later schedule with the same name has another one.
    pub id: VmId,
    /// Its project.
    pub project: ProjectName,
    /// Name, unique in the project.
    pub name: String,
    /// Its settings. A schedule of backups always names its target.
    pub spec: ScheduleSpec,
    /// It runs more than 24 times a day.
    pub frequent: bool,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// It runs only on request, and removes nothing.
    pub paused: bool,
    /// When its next run is due, in milliseconds of Unix time.
    pub next_ms: Option<u64>,
    /// What it has done.
    pub history: History,
    /// Its runs that have snapshots, the oldest first. Only this list makes a snapshot its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<SnapshotRun>,
    /// At most one for each VM. Some may have ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<Hold>,
    /// Present from [`ScheduleChange::FollowDisks`] on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_history: Option<DiskHistory>,
}

/// What a schedule has done. Times are in milliseconds of Unix time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// Its newest run.
    pub last_run: Option<ScheduleRun>,
    /// Why its newest ended run has failed.
    pub problem: Option<String>,
    /// When its newest successful run began.
    pub succeeded_at_ms: Option<u64>,
    /// The due time that was handled last.
    pub handled_ms: u64,
    /// The first due time since which no run has succeeded.
    pub owed_since_ms: Option<u64>,
    /// The time in the id of its newest run. It grows even if the clock goes back, so ids order the runs.
    pub id_ms: u64,
    /// The number of the run at whose end retention became due, until it has been applied.
    pub expiry: Option<u64>,
    /// How many runs have succeeded.
    pub succeeded: u64,
    /// How many runs have failed, as a whole or in part.
    pub failed: u64,
    /// How many runs were left out, because an earlier one had not ended.
    pub skipped: u64,
}

/// The snapshots of one run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRun {
    /// Identity.
    pub id: VmId,
    /// When it began, in milliseconds of Unix time.
    pub at_ms: u64,
    /// The snapshots. A user may have deleted some.
    pub volumes: Vec<VolumeId>,
    /// It has ended with a snapshot of each disk of the subject.
    pub complete: bool,
}

impl Record for ScheduleRecord {
    type Key = (ProjectName, String);

    fn key(&self) -> Self::Key {
        (self.project.clone(), self.name.clone())
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Item::named(Kind::Schedule, &self.project, &self.name)
    }
}

impl ScheduleRecord {
    /// The run that has not ended.
    pub fn active_run(&self) -> Option<&ScheduleRun> {
        self.history.last_run.as_ref().filter(|run| run.ended_at_ms.is_none())
    }

    /// The settings from which its due times follow.
    pub fn times(&self) -> Times {
        (self.spec.cron.clone(), self.spec.timezone.clone())
    }

    /// For how long a due time has had no successful run, in milliseconds.
    pub fn overdue_ms(&self, now_ms: u64) -> Option<u64> {
        let since_ms = self.history.owed_since_ms.into_iter().chain(self.next_ms).min();
        now_ms.checked_sub(since_ms.filter(|_| !self.paused)?)
    }
}

/// An id without randomness. The multiplication spreads the seed, because users name backups by the ends of
/// their ids.
fn derived_id(at_ms: u64, seed: u128) -> VmId {
    VmId::from_parts(at_ms, seed.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835) >> 48)
}

impl State {
    /// A schedule by project and name.
    pub fn schedule(&self, project: &ProjectStr, name: &str) -> Option<&Arc<ScheduleRecord>> {
        self.schedules.get(&(project.to_owned(), name.to_owned()))
    }

    /// All schedules in order of project and name.
    pub fn schedules(&self) -> impl Iterator<Item = &Arc<ScheduleRecord>> {
        self.schedules.values()
    }

    /// The schedules of a project in order of name, beginning after `after`.
    pub fn schedules_of<'a>(
        &'a self,
        project: &'a ProjectStr,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<ScheduleRecord>> + use<'a> {
        let begin = Bound::Excluded((project.to_owned(), after.unwrap_or_default().to_owned()));
        let later = self.schedules.range((begin, Bound::Unbounded)).map(|(_, schedule)| schedule);
        later.take_while(move |schedule| schedule.project == project)
    }

    /// The schedules that have this VM alone as their subject.
    pub fn schedules_of_vm<'a>(&'a self, vm: &'a VmRecord) -> impl Iterator<Item = &'a Arc<ScheduleRecord>> {
        self.schedules_of(&vm.project, None)
            .filter(|it| it.spec.subject.kind == SubjectKind::Vm && it.spec.subject.name == vm.name)
    }

    /// Describes a schedule that needs this target, if there is one.
    pub(crate) fn schedule_with_target(&self, target: &TargetRecord) -> Option<String> {
        let user = self.schedules().find(|schedule| schedule.spec.target.as_ref() == Some(&target.name))?;
        Some(format!("the schedule {:?} of the project {:?}", user.name, user.project))
    }
}

#[cfg(test)]
pub(crate) mod tests;
