//! Begins, shows and acknowledges rollouts. `background/rollouts.rs` advances them.

use std::collections::HashSet;
use std::sync::Arc;

use blixard_api::application_spec::{ApplicationSpec, ServiceSpec};
use blixard_api::endpoint::body::Empty;
use blixard_api::rollout::progress::Order;
use blixard_api::rollout::{AcknowledgeRollout, Goal, RolloutView, StartRollout};
use blixard_api::upgrade::spelling;
use blixard_api::{Detail, docker_names, endpoint};
use blixard_policy::Action;
use blixard_workflow::plan::present::Images;
use blixard_workflow::{revision, scaling};
use http::StatusCode;

use super::error::detail;
use super::options::ReadRollout;
use super::rollout_view::view;
use super::vms::GRACE_MS_MAX;
use super::{Call, Context, Failure, Input, Operation, Replied, Reply, applications, images};
use crate::state::application::rollout::RolloutChange;
use crate::state::{Resource, State, upgrade};

/// Most VMs and jobs of an application. The steps for them must fit into one record.
const ENTRIES_MAX: usize = 4000;
/// Most wrong fields that a refusal names.
const DETAILS_MAX: usize = 32;

impl Operation for endpoint::StartRollout {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<StartRollout>) -> Replied<RolloutView> {
        applications::check(&cx.project, &cx.name)?;
        let (key, kept) = cx.recall(body.bytes())?;
        let id = if let Some((revision, _)) = kept {
            revision
        } else {
            let order = order(cx, body.value()?).await?;
            let (mut order, continued) = if order.goal == Goal::Scale {
                cx.api.catch_up().await?;
                scaled(cx, &cx.api.consensus.replica().state(), order)?
            } else {
                (order, None)
            };
            if order.goal != Goal::Remove {
                let state = cx.api.consensus.replica().state();
                cx.caller.user().check_application(&state, &cx.project, &order.application)?;
            }
            let digest = continued.unwrap_or_else(|| order.application.digest());
            let author = cx.sender.author(&cx.api).await?;
            settle_inactive_volumes(cx, &cx.api.consensus.replica().state(), &mut order);
            // The next rollback takes this revision, also if it comes before the leader has planned this one.
            let target = (order.goal == Goal::Rollback).then(|| revision::unfinished(&order));
            let begin = RolloutChange::Begin { order: Arc::new(order), digest, author, target }
                .of(&cx.project, &cx.name);
            let begin = cx.guarded(resource(cx), begin)?;
            cx.api.propose(key, begin).await?.0
        };
        let state = cx.api.consensus.replica().state();
        let record =
            state.rollout(&cx.project, &cx.name).filter(|record| record.id == id).ok_or_else(|| {
                Failure::conflict(format!("another change of {:?} has replaced this rollout", cx.name))
                    .suggest(format!("blixard rollout status {}", cx.name))
            })?;
        Ok(Reply::at(id, view(cx, record, 0)).with_status(StatusCode::ACCEPTED).tagged(Some(id)))
    }
}

async fn order(cx: &Context, request: StartRollout) -> Result<Order, Failure> {
    let StartRollout { goal, application, options } = request;
    let mut application = match (application, goal) {
        (Some(application), _) => application,
        (None, Goal::Rollback) => {
            cx.api.catch_up().await?;
            previous(cx, &cx.api.consensus.replica().state())?
        }
        (None, _) => return Err(Failure::field("application", "required", "is required")),
    };
    if goal == Goal::Remove && !cx.caller.may(Action::ApplicationDelete, &cx.project, &cx.name) {
        return Err(Failure::denied(format!("a removal needs the action {}", Action::ApplicationDelete)));
    }
    let count = application.vms().count().max(application.services.len()) + application.jobs.len();
    if count > ENTRIES_MAX {
        let text = format!("the application has {count} VMs and jobs, at most {ENTRIES_MAX} are allowed");
        return Err(Failure::too_large(text).suggest("split it into several applications"));
    }
    let mut details = problems(&application, &cx.name);
    if !details.is_empty() {
        details.truncate(DETAILS_MAX);
        return Err(Failure::invalid(details));
    }
    for service in application.services.iter_mut().chain(&mut application.jobs) {
        spelling::make_typed(&mut service.spec);
    }
    Ok(Order { goal, application, options })
}

/// Fits an order to scale to the state of its application. If it continues a rollout, that rollout's digest
/// is returned too, so that its client keeps following.
fn scaled(cx: &Context, state: &State, mut order: Order) -> Result<(Order, Option<String>), Failure> {
    let record = state.rollout(&cx.project, &cx.name);
    let baseline = record.and_then(|record| record.baseline.as_ref()).map(|it| &it.application);
    scaling::leave_others(&mut order, baseline, |vm| state.vm_named(&cx.project, vm).is_some());
    let Some(record) = record.filter(|record| record.ended_at_ms.is_none()) else { return Ok((order, None)) };
    let joined = scaling::join(&record.order, &record.progress, &order).ok_or_else(|| {
        Failure::conflict(format!("{:?} can be scaled only after the rollout that is under way", cx.name))
            .suggest(format!("blixard rollout status {}", cx.name))
    })?;
    Ok((joined, Some(record.digest.clone())))
}

/// A revision lacks the volumes of inactive services, so an order that may come from one keeps the known
/// ones. The last release refuses an order that has any.
fn settle_inactive_volumes(cx: &Context, state: &State, order: &mut Order) {
    let inherits = matches!(order.goal, Goal::Rollback | Goal::Scale);
    let earlier = state.rollout(&cx.project, &cx.name).filter(|_| inherits);
    for (name, service) in &mut order.application.inactive {
        let known = earlier.and_then(|record| record.order.application.inactive.get(name));
        if !upgrade::is_finished(state) {
            service.volumes.clear();
        } else if let Some(known) = known.filter(|_| service.volumes.is_empty()) {
            service.volumes.clone_from(&known.volumes);
        }
    }
}

fn previous(cx: &Context, state: &State) -> Result<ApplicationSpec, Failure> {
    let images = Images(state.images_in(&cx.project).map(|image| images::view(image)).collect());
    let known = applications::view(cx, state);
    let restored = revision::previous(&known).and_then(|revision| revision::restore(&revision, &images));
    let (application, warnings) = restored.map_err(|error| Failure::not_found(error.to_string()))?;
    match warnings.into_iter().next() {
        Some(warning) => Err(Failure::conflict(warning).suggest("send the wanted state as `application`")),
        None => Ok(application),
    }
}

/// What the planner relies on. The steps themselves check the configurations of VMs and jobs.
fn problems(application: &ApplicationSpec, name: &str) -> Vec<Detail> {
    let mut details = vec![];
    if application.name != name {
        details.push(detail("application.name", "bad_format", "must be the name in the path"));
    }
    for (part, entries) in [("services", &application.services), ("jobs", &application.jobs)] {
        let (mut names, mut vms) = (HashSet::new(), HashSet::new());
        for (at, entry) in entries.iter().enumerate() {
            let mut wrong = |field: &str, text: String| {
                details.push(detail(format!("application.{part}[{at}].{field}"), "bad_format", text));
            };
            let ServiceSpec { name, after, stop_grace_seconds, .. } = entry;
            let is_later = |other: &String| !names.contains(other) && application.service(other).is_some();
            if part == "services" && after.iter().any(|after| is_later(&after.service)) {
                wrong("after", "a service must come after those that it depends on".into());
            }
            if !names.insert(name) || application.inactive.contains_key(name) {
                wrong("name", format!("{name:?} occurs twice"));
            }
            if stop_grace_seconds.is_some_and(|seconds| u64::from(seconds) * 1000 > GRACE_MS_MAX) {
                wrong("stop_grace_seconds", "at most a day is allowed".into());
            }
            if part == "jobs" && entry.vms.len() != 1 {
                wrong("vms", "must have only the name of the job".into());
            }
            for vm in &entry.vms {
                if let Err(form) = docker_names::check(vm) {
                    wrong("vms", format!("{vm:?}: {form}"));
                } else if !vms.insert(vm) {
                    wrong("vms", format!("{vm:?} occurs twice"));
                }
            }
        }
    }
    details
}

impl Operation for endpoint::GetRollout {
    type Options = ReadRollout;

    async fn run(
        cx: &Call<Self>,
        ReadRollout { wait, from, freshness }: ReadRollout,
        (): (),
    ) -> Replied<RolloutView> {
        cx.api.at_least(freshness).await?;
        if let Some((version, time)) = wait {
            let unchanged = |state: &State| {
                let record = state.rollout(&cx.project, &cx.name)?;
                (record.version <= version).then(|| "the rollout has not changed".to_owned())
            };
            cx.api.wait_until(time, unchanged).await?;
        }
        let state = cx.api.consensus.replica().state();
        let record = state.rollout(&cx.project, &cx.name).ok_or_else(|| {
            Failure::not_found(format!("the cluster has no rollout of an application {:?}", cx.name))
                .suggest("blixard apply -f FILE")
        })?;
        Ok(Reply::at(state.revision(), view(cx, record, from)).tagged(Some(record.fence)))
    }
}

impl Operation for endpoint::AcknowledgeRollout {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<AcknowledgeRollout>) -> Replied<Empty> {
        applications::check(&cx.project, &cx.name)?;
        let acknowledge = RolloutChange::Acknowledge(body.value()?).of(&cx.project, &cx.name);
        let (revision, _) =
            cx.api.propose(cx.key(body.bytes())?, cx.guarded(resource(cx), acknowledge)?).await?;
        Ok(Reply::at(revision, Empty {}))
    }
}

fn resource(cx: &Context) -> Resource {
    Resource::Rollout(cx.project.clone(), cx.name.clone())
}
