//! Jobs: their records, and the commands that change them.
//!
//! A run is added by [`JobCommand::Plan`] or [`JobCommand::Run`]. [`JobCommand::Begin`] creates a VM for it,
//! and [`JobCommand::End`] records how that VM has ended and removes it. Each of these commands names the
//! planned time or the attempt that it is about. So a leader that repeats the work of another one changes
//! nothing.

mod adopt;
pub(crate) mod apply;
mod attempt;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::attachments::Attachments;
use blixard_api::job::{JobRun, JobSettings, RunPhase};
use blixard_api::vm::VmSpec;
use blixard_api::{JobId, ProjectName, ProjectStr, VmId};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{NodeId, Refusal, Resource, State, list_version};

owns!(JobRecord, OutputRecord);

/// How long a run waits for a VM that cannot be created, in milliseconds. After that it has failed.
pub const WAIT_MS_MAX: u64 = 3_600_000;

/// Maximum number of jobs in the cluster.
pub const JOBS_MAX: usize = 5_000;
/// Maximum number of jobs of a project.
pub const PROJECT_JOBS_MAX: usize = 500;
/// Most runs of a job that have not ended.
pub const ACTIVE_RUNS_MAX: usize = 16;
/// Largest output of a run that is kept, in bytes.
pub const OUTPUT_MAX: usize = 64 << 10;
/// Most bytes of output of all runs together. The oldest is dropped first.
pub const OUTPUTS_MAX: usize = 32 << 20;

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRecord {
    /// Identity.
    pub id: JobId,
    /// Its project.
    pub project: ProjectName,
    /// Name, unique among the jobs of the project.
    pub name: String,
    /// Configuration of its VMs.
    pub spec: VmSpec,
    /// Ports, names and volumes of its VMs.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Attachments,
    /// When it runs.
    pub settings: JobSettings,
    /// When it was created, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// Its schedule is suspended.
    #[serde(default)]
    pub paused: bool,
    /// When its next run is due, in milliseconds of Unix time.
    #[serde(default)]
    pub next_ms: Option<u64>,
    /// Number of the newest run.
    #[serde(default)]
    pub last_run: u64,
    /// How many runs have succeeded.
    #[serde(default)]
    pub succeeded: u64,
    /// How many runs have failed.
    #[serde(default)]
    pub failed: u64,
    /// How many runs were left out.
    #[serde(default)]
    pub skipped: u64,
    /// The newest runs, the last one at the end.
    #[serde(default)]
    pub runs: Vec<RunRecord>,
}

impl Record for JobRecord {
    type Key = JobId;

    fn key(&self) -> JobId {
        self.id
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        vec![Item::Job(Arc::clone(self))]
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.job_index.names.insert((self.project.clone(), self.name.clone()), self.id);
        state.job_index.attempts.extend(self.attempts());
    }
}

/// A run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    /// What users see of it.
    pub run: JobRun,
    /// The VM of its newest attempt.
    #[serde(default)]
    pub vm: Option<VmId>,
    /// The earliest time for its next attempt, in milliseconds of Unix time.
    #[serde(default)]
    pub next_ms: u64,
    /// When its next attempt first became due, in milliseconds of Unix time. Refusals do not change it.
    #[serde(default)]
    pub due_ms: u64,
    /// How often in a row its VM could not be created.
    #[serde(default)]
    pub refusals: u32,
    /// It was asked to end, and fails for this reason.
    #[serde(default)]
    pub stopped: Option<String>,
}

impl JobRecord {
    /// Its runs that have not ended.
    pub fn active(&self) -> impl Iterator<Item = &RunRecord> {
        self.runs.iter().filter(|run| !run.run.phase.has_ended())
    }

    /// The VMs of its attempts whose results are not recorded yet.
    fn attempts(&self) -> impl Iterator<Item = VmId> {
        self.runs.iter().filter(|run| run.run.phase == RunPhase::Running).filter_map(|run| run.vm)
    }

    /// Its schedule and time zone.
    pub fn schedule(&self) -> (Option<String>, Option<String>) {
        (self.settings.schedule.clone(), self.settings.timezone.clone())
    }

    /// Whether it may still create VMs.
    pub fn creates_vms(&self) -> bool {
        self.settings.schedule.is_some() || self.active().next().is_some()
    }

    /// A run by its number.
    pub fn run(&self, number: u64) -> Option<&RunRecord> {
        self.runs.iter().find(|run| run.run.number == number)
    }

    pub(crate) fn run_mut(&mut self, number: u64) -> Option<&mut RunRecord> {
        self.runs.iter_mut().find(|run| run.run.number == number)
    }

    /// The id of the VM for an attempt. All members derive the same one.
    pub(crate) fn vm_id(&self, run: &JobRun, attempt: u32) -> VmId {
        let mut hash = Sha256::new();
        hash.update(self.id.to_u128().to_be_bytes());
        hash.update(run.planned_ms.to_be_bytes());
        hash.update(run.number.to_be_bytes());
        hash.update(attempt.to_be_bytes());
        let random = hash.finalize().iter().take(10).fold(0_u128, |sum, byte| (sum << 8) | u128::from(*byte));
        VmId::from_parts(run.added_ms, random)
    }

    /// The name of the VM for an attempt.
    pub(crate) fn vm_name(&self, run: u64, attempt: u32) -> String {
        if attempt == 1 { format!("{}-{run}", self.name) } else { format!("{}-{run}-{attempt}", self.name) }
    }
}

/// The last output of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputRecord {
    /// The job.
    pub job: JobId,
    /// Number of the run.
    pub run: u64,
    /// Revision at which it was recorded.
    pub revision: u64,
    /// The text.
    pub text: String,
}

impl Record for OutputRecord {
    type Key = (JobId, u64);

    fn key(&self) -> (JobId, u64) {
        (self.job, self.run)
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        let index = &mut state.job_index;
        index.output_bytes = index.output_bytes.saturating_add(self.text.len());
        index.ages.insert((self.revision, self.job, self.run));
    }
}

/// A new job, or a new configuration of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJob {
    /// Identity of a new job.
    pub id: JobId,
    /// Project.
    pub project: ProjectName,
    /// Name.
    pub name: String,
    /// Configuration of its VMs, checked by the proposer.
    pub spec: VmSpec,
    /// Ports, names and volumes of its VMs, checked by the proposer.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Attachments,
    /// When it runs.
    pub settings: JobSettings,
    /// The next time of its schedule, in milliseconds of Unix time. The proposer evaluates schedules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_ms: Option<u64>,
    /// If there is a job with this name, it gets this configuration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
}

/// Changes jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobCommand {
    /// Creates a job, or changes it. Repeating it has no further effect. A job without a schedule gets a run.
    Put(Box<NewJob>),
    /// Removes a job, its results and its VMs.
    Delete {
        /// The job.
        id: JobId,
    },
    /// Suspends the schedule of a job, or lets it continue.
    Pause {
        /// The job.
        id: JobId,
        /// Whether it is suspended.
        paused: bool,
        /// The next time of its schedule, if it continues.
        next_ms: Option<u64>,
    },
    /// Adds a run that is due, if there is none for this time yet. Has no effect unless the job still has
    /// this schedule and is to run next at this time.
    Plan {
        /// The job.
        id: JobId,
        /// When the run was due, in milliseconds of Unix time.
        planned_ms: u64,
        /// The next time of the schedule after now.
        next_ms: Option<u64>,
        /// The schedule and its time zone.
        #[serde(default)]
        schedule: (Option<String>, Option<String>),
    },
    /// Moves the next run, because the rules of the time zone have changed. Has no effect unless the job
    /// still has this schedule and is to run next at this time.
    Move {
        /// The job.
        id: JobId,
        /// When the run is planned, in milliseconds of Unix time.
        planned_ms: u64,
        /// The time that replaces it.
        next_ms: u64,
        /// The schedule and its time zone.
        schedule: (Option<String>, Option<String>),
    },
    /// Adds a run that a user asks for.
    Run {
        /// The job.
        id: JobId,
    },
    /// Creates the VM for an attempt. If that is not possible, the run waits with the reason. Has no effect
    /// unless this attempt is the next one.
    Begin {
        /// The job.
        id: JobId,
        /// Number of the run.
        run: u64,
        /// Number of the attempt, from 1.
        attempt: u32,
        /// The node for the VM.
        node: NodeId,
        /// The node has no room yet, so the VM waits.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        waits: bool,
    },
    /// Ends a run as failed. Its VM is stopped first.
    Stop {
        /// The job.
        id: JobId,
        /// Number of the run.
        run: u64,
        /// Why.
        reason: String,
    },
    /// Records how an attempt has ended, and removes its VM. Has no effect while the VM may still run.
    End {
        /// The job.
        id: JobId,
        /// Number of the run.
        run: u64,
        /// Number of the attempt.
        attempt: u32,
        /// Its last output, if it could be read.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        output: Option<String>,
    },
}

impl JobCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Put(_) => "put_job",
            Self::Delete { .. } => "delete_job",
            Self::Pause { .. } => "pause_job",
            Self::Plan { .. } => "plan_run",
            Self::Move { .. } => "move_run",
            Self::Run { .. } => "run_job",
            Self::Begin { .. } => "begin_run",
            Self::Stop { .. } => "stop_run",
            Self::End { .. } => "end_run",
        }
    }

    /// See [`Command::may_be_repeated`](crate::Command::may_be_repeated).
    pub fn may_be_repeated(&self) -> bool {
        !matches!(self, Self::Delete { .. } | Self::Run { .. })
    }

    /// See [`Command::configures`](crate::Command::configures).
    pub(crate) fn configures(&self, state: &State) -> Option<Resource> {
        match self {
            Self::Put(job) => Some(Resource::Job(job.project.clone(), job.name.clone())),
            Self::Pause { id, .. } | Self::Run { id } => {
                state.job(*id).map(|job| Resource::Job(job.project.clone(), job.name.clone()))
            }
            _ => None,
        }
    }
}

/// Why a command about a job is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JobRefusal {
    /// There is no such job.
    #[error("there is no such job")]
    Unknown,
    /// The project has a job with this name.
    #[error("a job named {0:?} exists already")]
    NameTaken(String),
    /// The id belongs to something else.
    #[error("the id {0} belongs to another job")]
    IdTaken(JobId),
    /// There are as many jobs as possible.
    #[error("the limit of {0} jobs is reached")]
    TooMany(usize),
    /// The snapshot of an attempt may be removed before a copy of it is complete.
    #[error("the snapshot {snapshot:?} is removed when the VM {vm:?} of a job ends, so it cannot be copied")]
    Temporary {
        /// Name of the snapshot.
        snapshot: String,
        /// Name of the VM.
        vm: String,
    },
    /// A user asks for a run, and the job has one that has not ended.
    #[error("run {run} of the job {name:?} has not ended")]
    Runs {
        /// Name of the job.
        name: String,
        /// Number of the run.
        run: u64,
    },
}

impl From<JobRefusal> for Refusal {
    fn from(refusal: JobRefusal) -> Self {
        Self::Job(refusal)
    }
}

/// What the state derives from jobs and their output.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct JobIndex {
    /// Jobs by project and name.
    names: BTreeMap<(ProjectName, String), JobId>,
    /// See [`State::is_attempt`].
    attempts: BTreeSet<VmId>,
    /// Revision, job and run of each output, the oldest first.
    ages: BTreeSet<(u64, JobId, u64)>,
    /// Bytes of all output.
    output_bytes: usize,
}

impl JobIndex {
    fn remove(&mut self, job: &JobRecord) {
        self.names.remove(&(job.project.clone(), job.name.clone()));
        for vm in job.attempts() {
            self.attempts.remove(&vm);
        }
    }

    fn remove_output(&mut self, output: &OutputRecord) {
        self.output_bytes = self.output_bytes.saturating_sub(output.text.len());
        self.ages.remove(&(output.revision, output.job, output.run));
    }

    /// The oldest output, if all together has more than [`OUTPUTS_MAX`] bytes.
    pub(crate) fn excess(&self) -> Option<(JobId, u64)> {
        let (_, job, run) = self.ages.first().filter(|_| self.output_bytes > OUTPUTS_MAX)?;
        Some((*job, *run))
    }
}

impl State {
    /// Jobs in order of id.
    pub fn jobs(&self) -> impl Iterator<Item = &Arc<JobRecord>> {
        self.jobs.values()
    }

    /// A job.
    pub fn job(&self, id: JobId) -> Option<&Arc<JobRecord>> {
        self.jobs.get(&id)
    }

    /// A job by its project and name.
    pub fn job_named(&self, project: &ProjectStr, name: &str) -> Option<&Arc<JobRecord>> {
        let id = self.job_index.names.get(&(project.to_owned(), name.to_owned()))?;
        self.jobs.get(id)
    }

    /// Jobs of a project in order of name, beginning after `after`.
    pub fn jobs_of<'a>(
        &'a self,
        project: &'a ProjectStr,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<JobRecord>> {
        use std::ops::Bound;
        let name = after.map_or_default(str::to_owned);
        let begin = Bound::Excluded((project.to_owned(), name));
        let names = self.job_index.names.range((begin, Bound::Unbounded));
        names.take_while(move |((of, _), _)| of == project).filter_map(|(_, id)| self.jobs.get(id))
    }

    /// The last output of a run; without a number, that of the newest run that has some.
    pub fn job_output(&self, job: JobId, run: Option<u64>) -> Option<&Arc<OutputRecord>> {
        let (first, last) = run.map_or((0, u64::MAX), |run| (run, run));
        self.job_outputs.range((job, first)..=(job, last)).next_back().map(|(_, output)| output)
    }

    /// The version of the jobs of a project.
    pub(crate) fn jobs_version(&self, project: &ProjectStr) -> u64 {
        list_version::hash(self.jobs_of(project, None).map(|job| {
            (
                list_version::id_key(job.id.untyped()),
                self.configured_at(&Resource::Job(job.project.clone(), job.name.clone())),
            )
        }))
    }
}

/// Whether this phase shows that a run waits for its next attempt.
pub(crate) fn waits(run: &RunRecord) -> bool {
    run.run.phase == RunPhase::Waiting
}
