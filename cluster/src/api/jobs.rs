//! Jobs: create, change, list, read, run, pause, remove, and the output of their runs.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use blixard_api::Page;
use blixard_api::job::{CreateJob, JOB_NAME_MAX, JobOutput, JobSettings, JobView};
use blixard_api::placement::Restart;
use blixard_api::vm::CreateVm;

use super::body::{self, Parsed};
use super::error::{Failure, detail};
use super::permit::Grant;
use super::query::Parameters;
use super::vms::Listing;
use super::{Api, Shared, answer, conditions, items, mutate, vm_network, vms};
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::schedule::{Schedule, ScheduleError};
use crate::state::{
    Answer, Command, JobCommand, JobRecord, JobRefusal, NewJob, Resource, State as ClusterState,
};

/// Longest description of a job in bytes. Members keep all of them in memory.
const JOB_BYTES_MAX: usize = 128 << 10;
/// Most retries of a run.
const RETRIES_MAX: u32 = 100;
/// Most ended runs that a job keeps.
const KEEP_RUNS_MAX: u32 = 100;
/// Shortest and longest deadline in milliseconds (a second and a year).
const DEADLINE_MS: std::ops::RangeInclusive<u64> = 1_000..=365 * 24 * 60 * 60 * 1000;

pub(super) fn page(state: &ClusterState, project: &str, listing: &Listing) -> Page<JobView> {
    let views = state.jobs_of(project, listing.after.as_deref()).map(|job| view(job));
    vms::page(views, listing.limit, state.revision(), |job| &job.name)
}

pub(super) fn find_view(state: &ClusterState, project: &str, name: &str) -> items::Found<JobView> {
    find(state, project, name).map(|job| (view(&job), conditions::tag(state, &resource(&job))))
}

fn resource(job: &JobRecord) -> Resource {
    Resource::Job(job.project.clone(), job.name.clone())
}

pub(super) async fn logs(api: &Api, project: &str, name: &str, uri: &Uri) -> Result<Response, Failure> {
    let parameters = Parameters::of(uri, &["linearizable", "min_revision", "timeout_ms", "run"])?;
    api.at_least(&parameters).await?;
    let job = api.find_job(project, name).await?;
    let state = api.consensus.replica().state();
    let run = parameters.number("run", 1, u64::MAX)?;
    let output = state.job_output(job.id, run).ok_or_else(|| no_output(&job, run))?;
    Ok(answer(StatusCode::OK, state.revision(), &JobOutput { run: output.run, text: output.text.clone() }))
}

/// Why there is no output.
fn no_output(job: &JobRecord, run: Option<u64>) -> Failure {
    let name = &job.name;
    let known = run.map_or(job.runs.last(), |run| job.run(run)).map(|run| &run.run);
    let Some(known) = known else {
        let text = run.map_or_else(|| "has not run yet".to_owned(), |run| format!("has no run {run}"));
        return Failure::not_found(format!("the job {name:?} {text}"))
            .suggest(format!("blixard job inspect {name}"));
    };
    let number = known.number;
    if known.phase.has_ended() {
        return Failure::not_found(format!("no output of run {number} of the job {name:?} is kept"))
            .suggest(format!("blixard job inspect {name}"));
    }
    let failure = Failure::conflict(format!("run {number} of the job {name:?} has not ended"));
    if known.vm.is_empty() { failure } else { failure.suggest(format!("blixard logs -f {}", known.vm)) }
}

pub(super) async fn create(
    State(api): State<Shared>,
    Path(project): Path<String>,
    Extension(caller): Extension<Grant>,
    request: Request,
) -> Result<Response, Failure> {
    put(&api, &caller, &project, None, request).await
}

pub(super) async fn replace(
    State(api): State<Shared>,
    Path((project, name)): Path<(String, String)>,
    Extension(caller): Extension<Grant>,
    request: Request,
) -> Result<Response, Failure> {
    put(&api, &caller, &project, Some(name), request).await
}

/// Creates a job. With a `name`, the job of this name is replaced.
async fn put(
    api: &Api,
    caller: &Grant,
    project: &str,
    name: Option<String>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    let bytes = body::read(&parts.headers, content).await?;
    if bytes.len() > JOB_BYTES_MAX {
        let text = format!("the job has {} bytes, at most {JOB_BYTES_MAX} are allowed", bytes.len());
        return Err(Failure::too_large(text).suggest("put large files into a volume or an image"));
    }
    let (key, expected) = (mutate::key(&parts, &bytes)?, conditions::expected(&parts.headers)?);
    let status = if name.is_some() { StatusCode::OK } else { StatusCode::CREATED };
    let target = match &name {
        Some(name) => Resource::Job(project.to_owned(), name.clone()),
        None => Resource::Jobs(project.to_owned()),
    };
    if let Some((revision, kept)) = api.recall_or_check(key.as_ref(), expected, target.clone()).await? {
        return job_answer(api, status, revision, kept);
    }
    let mut new = match api.check_job(project, name.as_deref(), &bytes) {
        // The image may just have been added through another node.
        Err(failure) if failure.body.details.iter().any(|detail| detail.code == "not_found") => {
            api.catch_up().await?;
            api.check_job(project, name.as_deref(), &bytes)?
        }
        checked => checked?,
    };
    vm_network::refuse_administration(caller, &api.consensus.replica().state(), &new.attachments.ports, &[])?;
    let subject = || Subject::job(project, &new.name, new.id, &new.spec, &new.attachments);
    api.hooks.before(Event::BeforeCreate, subject, project).await?;
    api.ensure_kernel(&new.spec).await?;
    api.ensure_readable(&new.spec.image, new.spec.kernel.as_deref()).await?;
    api.ensure_network(project, &new.spec).await?;
    // Preparing the image may have taken minutes.
    new.next_ms = next(&new.settings, api.consensus.clock().now_ms())?;
    let command = conditions::only_if(expected, target, Command::Job(JobCommand::Put(Box::new(new))));
    let (revision, done) = api.propose(key, command).await?;
    job_answer(api, status, revision, done)
}

pub(super) async fn act(
    State(api): State<Shared>,
    Path((project, name)): Path<(String, String)>,
    request: Request,
    command: fn(&JobRecord, u64) -> Result<JobCommand, Failure>,
) -> Result<Response, Failure> {
    let (parts, _) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    let expected = conditions::expected(&parts.headers)?;
    let (revision, done) = mutate::once(&api, &parts, async |key, _| {
        let job = api.find_job(&project, &name).await?;
        let command = command(&job, api.consensus.clock().now_ms())?;
        api.propose(key, conditions::only_if(expected, resource(&job), Command::Job(command))).await
    })
    .await?;
    job_answer(&api, StatusCode::OK, revision, done)
}

/// Suspends the schedule of a job, or lets it continue from a moment on.
pub(super) fn pause(job: &JobRecord, from_ms: Option<u64>) -> Result<JobCommand, Failure> {
    if job.settings.schedule.is_none() {
        let text = format!("the job {:?} has no schedule", job.name);
        return Err(Failure::conflict(text).suggest(format!("blixard job run {}", job.name)));
    }
    let next_ms = from_ms.map(|from| next(&job.settings, from)).transpose()?.flatten();
    Ok(JobCommand::Pause { id: job.id, paused: from_ms.is_none(), next_ms })
}

pub(super) async fn delete(
    State(api): State<Shared>,
    Path((project, name)): Path<(String, String)>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, _) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    let expected = conditions::expected(&parts.headers)?;
    let (revision, done) = mutate::once(&api, &parts, async |key, _| {
        let job = api.find_job(&project, &name).await?;
        let subject = || Subject::job(&project, &job.name, job.id, &job.spec, &job.attachments);
        api.hooks.before(Event::BeforeDelete, subject, &project).await?;
        let command = Command::Job(JobCommand::Delete { id: job.id });
        api.propose(key, conditions::only_if(expected, resource(&job), command)).await
    })
    .await?;
    job_answer(&api, StatusCode::OK, revision, done)
}

fn find(state: &ClusterState, project: &str, name: &str) -> Result<Arc<JobRecord>, Failure> {
    state.job_named(project, name).cloned().ok_or_else(|| {
        Failure::not_found(format!("there is no job {name:?}")).suggest("blixard job ls lists the jobs")
    })
}

fn job_answer(api: &Api, status: StatusCode, revision: u64, done: Answer) -> Result<Response, Failure> {
    let Answer::Job(job) = done else {
        return Err(Failure::internal("the state returned something other than a job"));
    };
    let state = api.consensus.replica().state();
    Ok(conditions::change_answer(&state, &resource(&job), status, revision, &view(&job)))
}

pub(super) fn view(job: &JobRecord) -> JobView {
    JobView {
        id: job.id,
        name: job.name.clone(),
        project: job.project.clone(),
        spec: job.spec.clone(),
        attachments: job.attachments.without_secrets(),
        secrets: job.attachments.secrets.clone(),
        settings: job.settings.clone(),
        created_at_ms: job.created_at_ms,
        paused: job.paused,
        next_ms: job.next_ms,
        succeeded: job.succeeded,
        failed: job.failed,
        skipped: job.skipped,
        runs: job.runs.iter().rev().map(|run| run.run.clone()).collect(),
    }
}

/// The first time of a schedule after a moment.
fn next(settings: &JobSettings, after_ms: u64) -> Result<Option<u64>, Failure> {
    let Some(text) = &settings.schedule else { return Ok(None) };
    let schedule = Schedule::new(text, settings.timezone.as_deref()).map_err(|error| match error {
        ScheduleError::Times(text) => Failure::field("settings.schedule", "bad_format", text),
        ScheduleError::Zone(text) => Failure::field("settings.timezone", "bad_format", text),
    })?;
    let next = schedule.next(after_ms);
    let never = || Failure::field("settings.schedule", "out_of_range", format!("{text:?} never comes"));
    next.map(Some).ok_or_else(never)
}

impl Api {
    async fn find_job(&self, project: &str, name: &str) -> Result<Arc<JobRecord>, Failure> {
        self.find_newest_in(|state| find(state, project, name)).await
    }

    /// Checks everything about a job that can be checked before it is proposed.
    fn check_job(&self, project: &str, replaces: Option<&str>, bytes: &[u8]) -> Result<NewJob, Failure> {
        let Parsed { value, mut details } = body::parse::<CreateJob>(bytes)?;
        let Some(CreateJob { id, name, spec, attachments, settings }) = value else {
            return Err(Failure::invalid(details));
        };
        let name = replaces.map(str::to_owned).or(name).unwrap_or_else(|| vms::default_name("job", id));
        let mut wrong = |field: &str, code: &str, text: String| details.push(detail(field, code, text));
        if name.len() > JOB_NAME_MAX {
            wrong("name", "out_of_range", format!("at most {JOB_NAME_MAX} characters are allowed for a job"));
        }
        if spec.restart != Restart::default() {
            wrong(
                "spec.restart",
                "bad_format",
                "VMs of jobs have no restart policy; use settings.retries".into(),
            );
        }
        if settings.retries > RETRIES_MAX {
            wrong("settings.retries", "out_of_range", format!("0 to {RETRIES_MAX} are allowed"));
        }
        if !(1..=KEEP_RUNS_MAX).contains(&settings.keep_runs) {
            wrong("settings.keep_runs", "out_of_range", format!("1 to {KEEP_RUNS_MAX} are allowed"));
        }
        if settings.deadline_ms.is_some_and(|deadline| !DEADLINE_MS.contains(&deadline)) {
            wrong("settings.deadline_ms", "out_of_range", "a second to a year is allowed".into());
        }
        if settings.schedule.is_none() && settings.timezone.is_some() {
            wrong("settings.timezone", "bad_format", "a time zone needs a schedule".into());
        }
        let next_ms = next(&settings, self.consensus.clock().now_ms()).unwrap_or_else(|failure| {
            details.extend(failure.body.details);
            None
        });
        let vm = CreateVm { id, name: Some(name.clone()), spec, attachments };
        let CreateVm { spec, attachments, .. } = self.check(project, Parsed { value: Some(vm), details })?;
        let (project, replace) = (project.to_owned(), replaces.is_some());
        Ok(NewJob { id, project, name, spec, attachments, settings, next_ms, replace })
    }
}

impl From<JobRefusal> for Failure {
    fn from(refusal: JobRefusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            JobRefusal::Unknown => Self::not_found(text).suggest("blixard job ls lists the jobs"),
            JobRefusal::NameTaken(name) => Self::conflict(text)
                .suggest(format!("choose another name, or remove it: blixard job rm {name}")),
            JobRefusal::IdTaken(_) => Self::conflict(text).suggest("choose a new id for another job"),
            JobRefusal::TooMany(_) => Self::no_capacity(text).suggest("blixard job rm NAME"),
            JobRefusal::Runs { name, .. } => Self::conflict(text).suggest(format!(
                "wait for its end: blixard job inspect {name}; or let runs overlap: --overlap allow"
            )),
        }
    }
}
