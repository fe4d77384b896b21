//! Jobs: work that ends. Each run of a job has a VM of its own, which is removed after it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::attachments::Attachments;
use crate::secret::SecretUse;
use crate::tolerant::{UnknownName, open_enum};
use crate::vm::VmSpec;
use crate::{JobId, ProjectName};

/// Label of a VM with the name of its job.
pub const JOB_LABEL: &str = "blixard.job";
/// Label of a VM with the number of its run.
pub const RUN_LABEL: &str = "blixard.run";
/// Longest name of a job. The names of its VMs are longer.
pub const JOB_NAME_MAX: usize = 48;

/// When a job runs, and what happens when a run fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobSettings {
    /// Five fields as in cron, or `@hourly`, `@daily`, `@weekly`, `@monthly` or `@yearly`. Absent: the job
    /// runs once, as soon as it is created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// Time zone of the schedule, for example `Europe/Berlin`. Absent: UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
    /// How often a run is tried again after a failure.
    pub retries: u32,
    /// Longest time of a run with all its attempts, in milliseconds. After that it is stopped and has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// What happens when a run is due while an earlier one has not ended.
    pub overlap: Overlap,
    /// How many ended runs are kept.
    pub keep_runs: u32,
}

impl Default for JobSettings {
    fn default() -> Self {
        Self {
            schedule: None,
            timezone: None,
            retries: 0,
            deadline_ms: None,
            overlap: Overlap::Skip,
            keep_runs: 10,
        }
    }
}

/// What happens when a run is due while an earlier one has not ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Overlap {
    /// The new run is left out.
    #[default]
    Skip,
    /// Both run.
    Allow,
    /// The earlier run is stopped and has failed.
    Replace,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Overlap);

/// Body of a request that creates or replaces a job. Repeating it with the same id has no further effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateJob {
    /// Id, chosen by the client.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::VmId))]
    pub id: JobId,
    /// Name, unique among the jobs of its project, at most 48 characters. Absent: `job-` and the last 8
    /// characters of the id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Configuration of its VMs. They have no restart policy.
    pub spec: VmSpec,
    /// Ports, names and volumes of its VMs.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Attachments,
    /// When it runs.
    #[serde(default)]
    pub settings: JobSettings,
}

/// A job as the API reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobView {
    /// Id.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::VmId))]
    pub id: JobId,
    /// Name.
    pub name: String,
    /// Its project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Configuration of its VMs.
    #[serde(with = "crate::upgrade::spelling::in_view")]
    pub spec: VmSpec,
    /// Ports, names and volumes of its VMs.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Attachments,
    /// The secrets that the workload gets: `attachments.secrets` of the request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretUse>,
    /// When it runs.
    pub settings: JobSettings,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// Its schedule has no effect until it is resumed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// When it runs next by its schedule, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_ms: Option<u64>,
    /// How many runs have succeeded.
    pub succeeded: u64,
    /// How many runs have failed.
    pub failed: u64,
    /// How many runs were left out, because an earlier one had not ended.
    pub skipped: u64,
    /// The newest runs, the last one first.
    pub runs: Vec<JobRun>,
}

/// A run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobRun {
    /// Its number, from 1.
    pub number: u64,
    /// When it was due or requested, in milliseconds of Unix time.
    pub planned_ms: u64,
    /// When it was added, which may be later: no node led the cluster when it was due.
    pub added_ms: u64,
    /// Its phase.
    pub phase: RunPhase,
    /// How often it was begun.
    pub attempts: u32,
    /// Name of the VM of the newest attempt. Once the run has ended, the VM is removed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub vm: String,
    /// When the newest attempt began, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at_ms: Option<u64>,
    /// When the newest attempt ended, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// Exit code of the newest attempt, if it had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<u8>,
    /// Why it waits or has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The last output of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobOutput {
    /// Number of the run.
    pub run: u64,
    /// At most the last 64 KiB that the newest attempt has written. Bytes that are not UTF-8 are replaced.
    pub text: String,
}

/// The phase of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum RunPhase {
    /// Its next attempt has not begun.
    Waiting,
    /// It has a VM.
    Running,
    /// Its workload has ended with exit code 0.
    Succeeded,
    /// It has ended in any other way, and is not tried again.
    Failed,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(RunPhase);

impl RunPhase {
    /// Whether the run has ended.
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

impl fmt::Display for RunPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Unknown(name) => name.as_str(),
        })
    }
}
