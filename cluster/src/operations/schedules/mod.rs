//! Schedules of backups and snapshots: create, change, list, read, run, pause, remove.
//! `background/schedules/` runs them.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::backup::SubjectKind;
use blixard_api::endpoint::body::Empty;
use blixard_api::schedule::{
    CreateSchedule, HoldSnapshot, SCHEDULE_LABEL, ScheduleKind, ScheduleSpec, ScheduleView,
};
use blixard_api::{Detail, Page, ProjectStr, check_name, endpoint};
use blixard_policy::Action;
use http::StatusCode;

use super::authz::Grant;
use super::error::detail;
use super::input::Parsed;
use super::options::{Freshness, Listing};
use super::vms::validate;
use super::{Call, Context, Failure, Input, Operation, Replied, Reply, conditions, items};
use crate::schedule::{Schedule, ScheduleError};
use crate::state::schedule::{NewSchedule, ScheduleChange, ScheduleCommand, ScheduleRecord, ScheduleRefusal};
use crate::state::{Resource, State};

impl From<ScheduleRefusal> for Failure {
    fn from(refusal: ScheduleRefusal) -> Self {
        let text = refusal.to_string();
        let next = match refusal {
            ScheduleRefusal::Unknown(_) => {
                return Self::not_found(text).suggest("blixard schedule ls lists the schedules");
            }
            ScheduleRefusal::TooMany { .. } => {
                return Self::no_capacity(text).suggest("remove some that are no longer needed");
            }
            ScheduleRefusal::NameTaken(name) => format!("to change it: blixard schedule update {name}"),
            ScheduleRefusal::OtherSubject { .. } => "create a schedule with another name".into(),
            ScheduleRefusal::Runs(_) => "wait for its end; blixard schedule ls shows it".into(),
            ScheduleRefusal::NoRun(_) => "restore it without a hold, because it does not expire".into(),
            ScheduleRefusal::Frequent { .. } => {
                "use --cron @hourly, or schedule backups, which copy only the changes".into()
            }
        };
        Self::conflict(text).suggest(next)
    }
}

fn find(state: &State, project: &ProjectStr, name: &str) -> Result<Arc<ScheduleRecord>, Failure> {
    Ok(state.schedule(project, name).cloned().ok_or_else(|| ScheduleRefusal::Unknown(name.to_owned()))?)
}

fn find_view(state: &State, project: &ProjectStr, name: &str) -> items::Found<ScheduleView> {
    find(state, project, name)
        .map(|schedule| (view(&schedule), Some(state.version(&resource(project, name)))))
}

fn view(schedule: &ScheduleRecord) -> ScheduleView {
    let history = &schedule.history;
    ScheduleView {
        name: schedule.name.clone(),
        project: schedule.project.clone(),
        spec: schedule.spec.clone(),
        created_at_ms: schedule.created_at_ms,
        paused: schedule.paused,
        next_ms: schedule.next_ms,
        last_run: history.last_run.clone(),
        problem: history.problem.clone(),
        succeeded_at_ms: history.succeeded_at_ms,
        succeeded: history.succeeded,
        failed: history.failed,
        skipped: history.skipped,
    }
}

fn resource(project: &ProjectStr, name: &str) -> Resource {
    Resource::Schedule(project.to_owned(), name.to_owned())
}

fn answer(cx: &Context, name: &str, revision: u64) -> Replied<ScheduleView> {
    let state = cx.api.consensus.replica().state();
    let view = view(find(&state, &cx.project, name)?.as_ref());
    Ok(conditions::change_answer(&state, &resource(&cx.project, name), StatusCode::OK, revision, view))
}

impl items::Item for ScheduleView {
    fn name(&self) -> &str {
        &self.name
    }

    /// The right to read schedules is that of the whole project.
    fn is_readable(&self, _: &Grant) -> bool {
        true
    }
}

impl Operation for endpoint::ListSchedules {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<ScheduleView>> {
        let next = |listing: &Listing| {
            let state = cx.api.consensus.replica().state();
            let views = state.schedules_of(&cx.project, listing.after.as_deref()).map(|it| view(it));
            items::page(views, listing.limit, state.revision(), |view| &view.name)
        };
        items::list(cx, listing, Resource::Schedules, next).await
    }
}

impl Operation for endpoint::GetSchedule {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<ScheduleView> {
        items::read(cx, freshness, find_view).await
    }
}

impl Operation for endpoint::CreateSchedule {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateSchedule>) -> Replied<ScheduleView> {
        let Parsed { value, details } = body.parse()?;
        let Some(CreateSchedule { name, spec }) = value else { return Err(Failure::invalid(details)) };
        let new = check(cx, name, spec, "spec.", details)?;
        Ok(put(cx, body.bytes(), new).await?.with_status(StatusCode::CREATED))
    }
}

impl Operation for endpoint::PutSchedule {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<ScheduleSpec>) -> Replied<ScheduleView> {
        let Parsed { value, details } = body.parse()?;
        let Some(spec) = value else { return Err(Failure::invalid(details)) };
        let new = check(cx, cx.name.clone(), spec, "", details)?;
        put(cx, body.bytes(), NewSchedule { replace: true, ..new }).await
    }
}

/// Checks all fields of a schedule. `prefix` is the path of `spec` in the body.
fn check(
    cx: &Context,
    name: String,
    mut spec: ScheduleSpec,
    prefix: &str,
    mut found: Vec<Detail>,
) -> Result<NewSchedule, Failure> {
    validate::names(&cx.project, None, &mut found);
    found.extend(check_name(&name, false).err().map(|form| detail("name", "bad_format", form)));
    let mut wrong = |field: &str, code: &str, text: String| {
        found.push(detail(format!("{prefix}{field}"), code, text));
    };
    if spec.kind == ScheduleKind::Snapshot && spec.target.is_some() {
        wrong("target", "bad_format", "is possible only for backups".into());
    }
    if spec.subject.kind == SubjectKind::Project {
        spec.subject.name.clear();
    }
    let now_ms = cx.api.consensus.clock().now_ms();
    let times = Schedule::new(&spec.cron, spec.timezone.as_deref());
    let planned = times.as_ref().ok().and_then(|it| Some((it.next(now_ms)?, it.is_frequent(now_ms))));
    match times {
        Err(ScheduleError::Times(text)) => wrong("cron", "bad_format", text),
        Err(ScheduleError::Zone(text)) => wrong("timezone", "bad_format", text),
        Ok(_) if planned.is_none() => wrong("cron", "out_of_range", format!("{:?} never comes", spec.cron)),
        Ok(_) => {}
    }
    let (next_ms, frequent) = Parsed { value: planned, details: found }.complete()?;
    Ok(NewSchedule { project: cx.project.clone(), name, spec, frequent, next_ms, replace: false })
}

async fn put(cx: &Context, body: &[u8], new: NewSchedule) -> Replied<ScheduleView> {
    permit(cx, &new.name, &new.spec)?;
    let name = new.name.clone();
    let of = if new.replace { resource(&cx.project, &name) } else { Resource::Schedules(cx.project.clone()) };
    let command = cx.guarded(of, ScheduleCommand::Put(Box::new(new)).into())?;
    let (revision, _) = match cx.recall(body)? {
        (_, Some(kept)) => kept,
        (key, None) => cx.api.propose(key, command).await?,
    };
    answer(cx, &name, revision)
}

/// The cluster runs a schedule with its own rights, so the caller needs those for what the schedule does.
fn permit(cx: &Context, name: &str, spec: &ScheduleSpec) -> Result<(), Failure> {
    let is_backup = spec.kind == ScheduleKind::Backup;
    cx.caller.need(if is_backup { Action::BackupCreate } else { Action::VolumeCreate })?;
    if spec.keep.keeps_all() {
        Ok(())
    } else if is_backup {
        cx.caller.need(Action::BackupDelete)
    } else {
        let labels = BTreeMap::from([(SCHEDULE_LABEL.to_owned(), name.to_owned())]);
        cx.caller.need_for_any(Action::VolumeDelete, &labels)
    }
}

/// Changes the schedule that a request names. Returns the revision.
async fn change(
    cx: &Context,
    change: fn(&Context, &ScheduleRecord) -> Result<ScheduleChange, Failure>,
) -> Result<u64, Failure> {
    let done = cx.once(async |key, _| {
        let schedule = cx.api.find_newest_in(|state| find(state, &cx.project, &cx.name)).await?;
        let command = change(cx, &schedule)?.of(&schedule);
        cx.api.propose(key, cx.guarded(resource(&cx.project, &cx.name), command)?).await
    });
    Ok(done.await?.0)
}

impl Operation for endpoint::RunSchedule {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<ScheduleView> {
        let revision = change(cx, |cx, it| permit(cx, &it.name, &it.spec).map(|()| ScheduleChange::Run));
        answer(cx, &cx.name, revision.await?)
    }
}

impl Operation for endpoint::PauseSchedule {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<ScheduleView> {
        answer(cx, &cx.name, change(cx, |_, _| Ok(ScheduleChange::Pause)).await?)
    }
}

impl Operation for endpoint::ResumeSchedule {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<ScheduleView> {
        answer(cx, &cx.name, change(cx, resume).await?)
    }
}

fn resume(cx: &Context, schedule: &ScheduleRecord) -> Result<ScheduleChange, Failure> {
    permit(cx, &schedule.name, &schedule.spec)?;
    let times = Schedule::new(&schedule.spec.cron, schedule.spec.timezone.as_deref());
    let next_ms = times.ok().and_then(|times| times.next(cx.api.consensus.clock().now_ms()));
    Ok(ScheduleChange::Resume { next_ms })
}

impl Operation for endpoint::HoldSnapshot {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<HoldSnapshot>) -> Replied<Empty> {
        let (api, project) = (&cx.api, &cx.project);
        let HoldSnapshot { vm, release } = body.value()?;
        let (key, kept) = cx.recall(body.bytes())?;
        if let Some((revision, _)) = kept {
            return Ok(Reply::at(revision, Empty {}));
        }
        api.catch_up().await?;
        let (snapshot, vm) =
            (api.find_volume(project, &cx.name).await?, api.find_newest(project, &vm).await?.id);
        let change = if release {
            ScheduleChange::Release(vm)
        } else {
            ScheduleChange::Hold { vm, snapshot: snapshot.id }
        };
        let (resource, owner) = (Resource::Volume(snapshot.id), snapshot.labels.get(SCHEDULE_LABEL));
        let command =
            api.consensus.replica().state().schedule_for_hold(project, vm, owner).map(|it| change.of(it));
        let Some(command) = command else {
            // A project without schedules has nothing to hold back.
            api.check_now(cx.expected()?, resource).await?;
            return Ok(Reply::new(Empty {}));
        };
        Ok(Reply::at(api.propose(key, cx.guarded(resource, command)?).await?.0, Empty {}))
    }
}

impl Operation for endpoint::DeleteSchedule {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        let revision = change(cx, |_, _| Ok(ScheduleChange::Delete)).await?;
        let (state, of) = (cx.api.consensus.replica().state(), resource(&cx.project, &cx.name));
        Ok(conditions::change_answer(&state, &of, StatusCode::OK, revision, Empty {}))
    }
}
