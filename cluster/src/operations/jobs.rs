//! Jobs: create, change, list, read, run, pause, remove, and the output of their runs.

use std::sync::Arc;

use blixard_api::attachments::Attachments;
use blixard_api::job::{CreateJob, JOB_NAME_MAX, JobOutput, JobRun, JobSettings, JobView, RunPhase};
use blixard_api::placement::Restart;
use blixard_api::vm::CreateVm;
use blixard_api::{Page, ProjectStr, endpoint};
use blixard_policy::Action;
use http::StatusCode;

use super::authz::Grant;
use super::error::detail;
use super::input::Parsed;
use super::options::{Freshness, Listing, ReadJobOutput};
use super::vm_admission::{admit, default_name};
use super::{Api, Call, Context, Failure, Input, Operation, Replied, Reply, conditions, items, vms};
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

impl items::Item for JobView {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::JobRead, &self.project, &self.name, &self.spec.labels)
    }
}

impl Operation for endpoint::ListJobs {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<JobView>> {
        let next = |listing: &Listing| page(&cx.api.consensus.replica().state(), &cx.project, listing);
        items::list(cx, listing, Resource::Jobs, next).await
    }
}

fn page(state: &ClusterState, project: &ProjectStr, listing: &Listing) -> Page<JobView> {
    let views = state.jobs_of(project, listing.after.as_deref()).map(|job| view(state, job));
    items::page(views, listing.limit, state.revision(), |job| &job.name)
}

impl Operation for endpoint::GetJob {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<JobView> {
        items::read(cx, freshness, find_view).await
    }
}

fn find_view(state: &ClusterState, project: &ProjectStr, name: &str) -> items::Found<JobView> {
    find(state, project, name).map(|job| (view(state, &job), Some(state.version(&resource(&job)))))
}

fn resource(job: &JobRecord) -> Resource {
    Resource::Job(job.project.clone(), job.name.clone())
}

impl Operation for endpoint::GetJobLogs {
    type Options = ReadJobOutput;

    async fn run(
        cx: &Call<Self>,
        ReadJobOutput { run, freshness }: ReadJobOutput,
        (): (),
    ) -> Replied<JobOutput> {
        let api = &cx.api;
        api.at_least(freshness).await?;
        let job = api.find_job(&cx.project, &cx.name).await?;
        let state = api.consensus.replica().state();
        let output = state.job_output(job.id, run).ok_or_else(|| no_output(&job, run))?;
        Ok(Reply::at(state.revision(), JobOutput { run: output.run, text: output.text.clone() }))
    }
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

impl Operation for endpoint::CreateJob {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateJob>) -> Replied<JobView> {
        put(cx, None, body).await
    }
}

impl Operation for endpoint::PutJob {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateJob>) -> Replied<JobView> {
        put(cx, Some(cx.name.clone()), body).await
    }
}

/// Creates a job. With a `name`, the job of this name is replaced.
async fn put(cx: &Context, name: Option<String>, body: Input<CreateJob>) -> Replied<JobView> {
    let (api, project) = (&cx.api, &cx.project);
    if body.bytes().len() > JOB_BYTES_MAX {
        let text = format!("the job has {} bytes, at most {JOB_BYTES_MAX} are allowed", body.bytes().len());
        return Err(Failure::too_large(text).suggest("put large files into a volume or an image"));
    }
    let (key, expected) = (cx.key(body.bytes())?, cx.expected()?);
    let status = if name.is_some() { StatusCode::OK } else { StatusCode::CREATED };
    let target = match &name {
        Some(name) => Resource::Job(project.to_owned(), name.clone()),
        None => Resource::Jobs(project.to_owned()),
    };
    if let Some((revision, kept)) = api.recall_or_check(key.as_ref(), expected, target.clone()).await? {
        return job_answer(api, status, revision, kept);
    }
    let new = match api.check_job(project, name.as_deref(), &body) {
        // The image may just have been added through another node.
        Err(failure) if failure.body.details.iter().any(|detail| detail.code == "not_found") => {
            api.catch_up().await?;
            api.check_job(project, name.as_deref(), &body)?
        }
        checked => checked?,
    };
    check_together(api, project, &new.attachments)?;
    let new = {
        let state = api.consensus.replica().state();
        admit(&cx.caller, &state, new, &*state)?
    };
    let subject = || Subject::job(project, &new.name, new.id, &new.spec, &new.attachments);
    api.hooks.before(Event::BeforeCreate, subject, project).await?;
    api.ensure_kernel(project, &new.spec).await?;
    api.ensure_readable(project, &new.spec.image, new.spec.kernel.as_deref()).await?;
    api.ensure_network(project, &new.spec, &new.attachments).await?;
    // Preparing the image may have taken minutes.
    let next_ms = next(&new.settings, api.consensus.clock().now_ms())?;
    let (revision, outcome) =
        api.propose_admitted(key, new.command(next_ms).only_if(expected, target)).await?;
    let done = outcome?;
    job_answer(api, status, revision, done)
}

impl Operation for endpoint::RunJob {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<JobView> {
        change(cx, run).await
    }
}

impl Operation for endpoint::PauseJob {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<JobView> {
        change(cx, |_, job| pause(job, None)).await
    }
}

impl Operation for endpoint::ResumeJob {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<JobView> {
        change(cx, |api, job| pause(job, Some(api.consensus.clock().now_ms()))).await
    }
}

async fn change(
    cx: &Context,
    command: fn(&Api, &JobRecord) -> Result<JobCommand, Failure>,
) -> Replied<JobView> {
    let api = &cx.api;
    let expected = cx.expected()?;
    let (revision, done) = cx
        .once(async |key, _| {
            let job = api.find_job(&cx.project, &cx.name).await?;
            let command = command(api, &job)?;
            api.propose(key, conditions::only_if(expected, resource(&job), Command::Job(command))).await
        })
        .await?;
    job_answer(api, StatusCode::OK, revision, done)
}

fn run(api: &Api, job: &JobRecord) -> Result<JobCommand, Failure> {
    check_together(api, &job.project, &job.attachments)?;
    Ok(JobCommand::Run { id: job.id })
}

/// Refuses volumes that are on different nodes, for which a run would wait for ever.
fn check_together(api: &Api, project: &ProjectStr, attachments: &Attachments) -> Result<(), Failure> {
    Ok(api.consensus.replica().state().check_together(project, attachments)?)
}

/// Suspends the schedule of a job, or lets it continue from a moment on.
fn pause(job: &JobRecord, from_ms: Option<u64>) -> Result<JobCommand, Failure> {
    if job.settings.schedule.is_none() {
        let text = format!("the job {:?} has no schedule", job.name);
        return Err(Failure::conflict(text).suggest(format!("blixard job run {}", job.name)));
    }
    let next_ms = from_ms.map(|from| next(&job.settings, from)).transpose()?.flatten();
    Ok(JobCommand::Pause { id: job.id, paused: from_ms.is_none(), next_ms })
}

impl Operation for endpoint::DeleteJob {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<JobView> {
        let (api, project) = (&cx.api, &cx.project);
        let expected = cx.expected()?;
        let (revision, done) = cx
            .once(async |key, _| {
                let job = api.find_job(project, &cx.name).await?;
                let subject = || Subject::job(project, &job.name, job.id, &job.spec, &job.attachments);
                api.hooks.before(Event::BeforeDelete, subject, project).await?;
                let command = Command::Job(JobCommand::Delete { id: job.id });
                api.propose(key, conditions::only_if(expected, resource(&job), command)).await
            })
            .await?;
        job_answer(api, StatusCode::OK, revision, done)
    }
}

fn find(state: &ClusterState, project: &ProjectStr, name: &str) -> Result<Arc<JobRecord>, Failure> {
    state.job_named(project, name).cloned().ok_or_else(|| {
        Failure::not_found(format!("there is no job {name:?}")).suggest("blixard job ls lists the jobs")
    })
}

fn job_answer(api: &Api, status: StatusCode, revision: u64, done: Answer) -> Replied<JobView> {
    let Answer::Job(job) = done else {
        return Err(Failure::internal("the state returned something other than a job"));
    };
    let state = api.consensus.replica().state();
    Ok(conditions::change_answer(&state, &resource(&job), status, revision, view(&state, &job)))
}

pub(super) fn view(state: &ClusterState, job: &JobRecord) -> JobView {
    let shown = |run: &JobRun| {
        let disk = (run.phase == RunPhase::Waiting).then(|| state.holds_attempt(job)).flatten();
        JobRun { reason: disk.map(|disk| disk.to_string()).or_else(|| run.reason.clone()), ..run.clone() }
    };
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
        runs: job.runs.iter().rev().map(|run| shown(&run.run)).collect(),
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
    async fn find_job(&self, project: &ProjectStr, name: &str) -> Result<Arc<JobRecord>, Failure> {
        self.find_newest_in(|state| find(state, project, name)).await
    }

    /// Checks everything about a job that can be checked before it is proposed.
    pub(super) fn check_job(
        &self,
        project: &ProjectStr,
        replaces: Option<&str>,
        body: &Input<CreateJob>,
    ) -> Result<NewJob, Failure> {
        let Parsed { value, mut details } = body.parse()?;
        let Some(CreateJob { id, name, spec, attachments, settings }) = value else {
            return Err(Failure::invalid(details));
        };
        let name = replaces.map(str::to_owned).or(name).unwrap_or_else(|| default_name("job", id.untyped()));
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
        if spec.auto_remove.is_some() {
            wrong("spec.auto_remove", "bad_format", "a job removes the VM of each run; leave it out".into());
        }
        if spec.expiry.is_some() {
            let text = "a job removes the VM of each run; use settings.deadline_ms (--deadline)";
            wrong("spec.expiry", "bad_format", text.into());
        }
        if attachments.idle_suspend_ms.is_some() {
            let text = "nothing would wake the VM of a job; leave it out";
            wrong("attachments.idle_suspend_ms", "bad_format", text.into());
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
        if spec.standby_ms.is_some_and(|ms| ms > 0) {
            let text = "is not possible for a job, whose attempts run once; give its volumes a standby";
            details.push(super::error::detail("spec.standby_ms", "bad_format", text));
        }
        let mut vm = CreateVm {
            id: id.untyped(),
            name: Some(name.clone()),
            spec,
            attachments,
            chose_node_loss: false,
        };
        {
            let state = self.consensus.replica().state();
            let known = state.job_named(project, &name);
            vms::sizes::fill(&state, project, body.bytes(), &mut vm, known.map(|job| &job.spec));
            super::storages::defaults::fill(&state, project, &mut vm.spec, known.map(|job| &job.spec));
            if let Some(job) = known {
                vms::port_scopes::keep(&mut vm.attachments, &job.attachments);
            }
        }
        let CreateVm { mut spec, attachments, .. } =
            self.check(project, Parsed { value: Some(vm), details })?;
        if let Some(job) = self.consensus.replica().state().job_named(project, &name) {
            // A job without a schedule runs again after any change.
            blixard_api::upgrade::spelling::keep_word_order(&mut spec, &[&job.spec], None);
        }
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
            JobRefusal::Temporary { .. } => {
                Self::conflict(text).suggest("take a snapshot that stays: blixard volume snapshot VOLUME")
            }
            JobRefusal::Runs { name, .. } => Self::conflict(text).suggest(format!(
                "wait for its end: blixard job inspect {name}; or let runs overlap: --overlap allow"
            )),
        }
    }
}
