//! Rollouts: changes of an application that the cluster carries out step by step.

pub mod progress;

use serde::{Deserialize, Serialize};

use crate::application_spec::ApplicationSpec;
use crate::tolerant::{UnknownName, open_enum};
use crate::{ApiError, VmId};

/// For how long a rollout waits for an acknowledgement while it needs its client, in milliseconds.
pub const CLIENT_WAIT_MS: u64 = 60_000;

/// Begins a rollout. It replaces one of the same application that has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StartRollout {
    /// What to do.
    pub goal: Goal,
    /// The application. The cluster must have its images. A rollback takes the previous revision by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub application: Option<ApplicationSpec>,
    /// How to do it.
    #[serde(default)]
    pub options: RolloutOptions,
}

/// What a rollout does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Goal {
    /// Gives the application its wanted state.
    Apply,
    /// The same for an earlier revision. Further rollbacks repeat it until its end is acknowledged.
    Rollback,
    /// Only creates and removes replicas.
    Scale,
    /// Removes its jobs, VMs, networks and quota.
    Remove,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Goal);

/// The options of a rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RolloutOptions {
    /// Also remove the VMs and jobs that the application no longer lists.
    pub prune: bool,
    /// Create VMs again if the files that were copied into them have changed.
    pub recreate: bool,
    /// Create VMs again in any case.
    pub force_recreate: bool,
    /// Change VMs and jobs of others that have a name from the application.
    pub take_over: bool,
    /// A removal deletes the volumes that were created for the application, and disks without a folder.
    pub volumes: bool,
    /// Leave the configuration of VMs that exist as it is.
    pub no_recreate: bool,
    /// Start no VM. Those that are created or changed are stopped afterwards.
    pub no_start: bool,
    /// A removal leaves the VMs that have not ended.
    pub only_ended: bool,
    /// Give the selected services new anonymous volumes.
    pub renew_anonymous: bool,
    /// The services whose VMs start again even if their work has ended with exit code 0.
    pub rerun: Vec<String>,
    /// Time that guests get to shut down in milliseconds, instead of that of their services.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_grace_ms: Option<u64>,
    /// The services that are scaled, created again or removed. Empty: all.
    pub services: Vec<String>,
    /// Longest wait for each VM in milliseconds. Absent: as long as it makes progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

impl RolloutOptions {
    /// Whether [`Self::services`] covers a service.
    pub fn selects(&self, service: &String) -> bool {
        self.services.is_empty() || self.services.contains(service)
    }
}

/// The newest rollout of an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RolloutView {
    /// The revision of the cluster at which it began.
    pub id: u64,
    /// The revision of its newest change.
    pub version: u64,
    /// What it does.
    pub goal: Goal,
    /// Is equal for rollouts of the same wanted state.
    pub digest: String,
    /// When it began, in milliseconds of Unix time.
    pub started_at_ms: u64,
    /// When it ended. It has succeeded if it has ended without an error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// Why it has failed. Until it has ended, it takes back the changes that have not passed their checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<RolloutError>,
    /// The number of its steps, or 0 until they are planned.
    pub step_count: usize,
    /// The steps that have ended, without the first `from` ones.
    pub finished: Vec<StepView>,
    /// The steps that are under way.
    pub current: Vec<StepView>,
    /// The client has to carry out the current steps, and then to acknowledge them.
    pub awaits_client: bool,
    /// A client has acknowledged its end.
    pub reported: bool,
    /// Why a lost replica could not be replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair_error: Option<RolloutError>,
}

/// The error of a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RolloutError {
    /// The HTTP status that the step would have had as a request.
    pub status: u16,
    /// The body of that response.
    pub body: ApiError,
}

/// A step of a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StepView {
    /// What it does, such as `create_vm`, `verify_change` or `copy_files`.
    pub action: String,
    /// The name of its VM, job, service, network, volume or project.
    pub name: String,
    /// The id of its VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmId>,
    /// A removal keeps the disk: `stays` for the user, or `expires` while the rollout may go back to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_disk: Option<String>,
    /// How it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<StepResult>,
}

/// How a step has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum StepResult {
    /// It was carried out.
    Done,
    /// It was not necessary.
    Skipped,
    /// Its object was not removed, because others use it.
    InUse,
    /// It has failed.
    Failed,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(StepResult);

/// Tells the cluster that a client follows a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcknowledgeRollout {
    /// The rollout.
    pub id: u64,
    /// The number of steps, from the first one, that need nothing more from the client.
    pub steps: usize,
}
