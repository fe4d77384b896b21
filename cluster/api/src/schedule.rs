//! Schedules, which create backups or snapshots and remove old ones.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::backup::BackupSubject;
use crate::tolerant::{UnknownName, open_enum};
use crate::{BackupId, ProjectName};

/// The label of a snapshot with the name of its schedule. Retention does not read it.
pub const SCHEDULE_LABEL: &str = "blixard.schedule";
/// The label whose value is the same for all snapshots of one run of a schedule.
pub const RUN_LABEL: &str = "blixard.schedule-run";
/// The label of a disk's copy with the data volumes of its compose service that are not parts of the copy.
pub const LEFT_OUT_LABEL: &str = "blixard.left-out";

/// What a schedule creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ScheduleKind {
    /// Backups in a target.
    Backup,
    /// Snapshots on the hosts of the disks.
    Snapshot,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(ScheduleKind);

impl ScheduleKind {
    /// Its name in the API.
    pub fn name(&self) -> &str {
        match self {
            Self::Backup => "backup",
            Self::Snapshot => "snapshot",
            Self::Unknown(name) => name.as_str(),
        }
    }
}

impl fmt::Display for ScheduleKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Which runs of a schedule keep their data, as in `restic forget`. A run stays if any rule keeps it. If all
/// fields are 0, every run stays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Retention {
    /// Keep this many of the newest runs.
    #[serde(default)]
    pub last: u32,
    /// Keep the newest run of each of the last so many hours that have a run.
    #[serde(default)]
    pub hourly: u32,
    /// The same for days.
    #[serde(default)]
    pub daily: u32,
    /// The same for weeks, which begin on Monday.
    #[serde(default)]
    pub weekly: u32,
    /// The same for months.
    #[serde(default)]
    pub monthly: u32,
    /// The same for years.
    #[serde(default)]
    pub yearly: u32,
    /// Keep the runs that are less than so many milliseconds older than the newest one.
    #[serde(default)]
    pub within_ms: u64,
}

impl Retention {
    /// Whether it has no rule, so that nothing expires.
    pub fn keeps_all(&self) -> bool {
        *self == Self::default()
    }
}

/// What a schedule creates, when, and for how long.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScheduleSpec {
    /// What it creates. This cannot change.
    pub kind: ScheduleKind,
    /// What it copies. This cannot change.
    pub subject: BackupSubject,
    /// Name of the target for its backups. Absent in a request: the one that the schedule has, or else the
    /// present default target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Its times: five fields as in cron, or `@hourly`, `@daily`, `@weekly`, `@monthly` or `@yearly`.
    pub cron: String,
    /// The time zone of its times and of its retention, such as `Europe/Berlin`. Absent: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
    /// Its retention. A change takes effect when the next run ends.
    #[serde(default)]
    pub keep: Retention,
}

/// Body of a request that creates a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateSchedule {
    /// Name, unique in the project.
    pub name: String,
    /// Its settings.
    pub spec: ScheduleSpec,
}

/// A run of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScheduleRun {
    /// Its number, from 1.
    pub number: u64,
    /// When it began, in milliseconds of Unix time.
    pub began_at_ms: u64,
    /// When it ended, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// Its backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::VmId>))]
    pub backup: Option<BackupId>,
    /// The name of its snapshots, after the `@`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Why it has failed, as a whole or in part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A schedule as the API reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScheduleView {
    /// Name.
    pub name: String,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Its settings.
    pub spec: ScheduleSpec,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// It runs only on request, and removes nothing.
    pub paused: bool,
    /// When its next run is due, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_ms: Option<u64>,
    /// Its newest run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_run: Option<ScheduleRun>,
    /// Why its newest ended run has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// When its newest successful run began, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeded_at_ms: Option<u64>,
    /// How many runs have succeeded.
    pub succeeded: u64,
    /// How many runs have failed, as a whole or in part.
    pub failed: u64,
    /// How many runs were left out, because an earlier one had not ended.
    pub skipped: u64,
}

/// Body of a request that holds the run of a snapshot, while a client restores the disks of a VM from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HoldSnapshot {
    /// Name or id of the VM.
    pub vm: String,
    /// End the hold. It also ends with the next start of the VM, and after 24 hours.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub release: bool,
}
