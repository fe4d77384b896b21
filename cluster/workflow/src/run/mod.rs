//! Advances a rollout: plans it, carries out its current steps, or ends it.

mod balancers;
mod change;
mod check;
mod create;
mod health;
mod lists;
mod placement;
mod remove;
mod repair;
mod replace;
mod resources;
mod root_layers;
mod take_back;
mod volumes;

use std::time::Duration;

use blixard_api::application::JOB_APP_LABEL;
use blixard_api::application_spec::ServiceSpec;
use blixard_api::retry::Pauses;
use blixard_api::rollout::progress::{
    Advance, HistoryChange, Order, Progress, Step, Task, Trial, Trials, VmTask, lanes,
};
use blixard_api::rollout::{Goal, StepResult};
use blixard_api::vm::{VmView, grace_default};
use blixard_api::{Client, ProjectStr, VmId};
use futures::future::join_all;

use self::create::Creations;
use self::lists::Lists;
use crate::error::{Error, Kind};
use crate::plan::compare::plan;
use crate::plan::patch::Template;
use crate::plan::present::Present;
use crate::plan::steps::steps;
use crate::wait::VmRef;
use crate::{revision, survey};

/// For how long the steps of a lane are repeated while a rate limit refuses them.
const RATE_LIMIT_TIME: Duration = Duration::from_secs(30);

/// How a step has ended, and the trial of its VM if that has changed.
type Outcome = (Result<StepResult, Error>, Option<(VmId, Option<Trial>)>);

/// Carries out an order with the requests of one user.
#[derive(Clone, Copy)]
pub struct Runner<'a> {
    /// The node that gets the requests.
    pub client: &'a Client,
    /// The project.
    pub project: &'a ProjectStr,
    /// What was asked for.
    pub order: &'a Order,
}

impl<'a> Runner<'a> {
    /// A runner for an order.
    pub fn new(client: &'a Client, project: &'a ProjectStr, order: &'a Order) -> Self {
        Self { client, project, order }
    }

    /// Does what comes next. The caller stores the result before it calls again. If the
    /// [client is needed](Progress::needs_client), it must have done its part.
    pub async fn advance(&self, progress: &Progress) -> Advance {
        let advance = if let Some(error) = &progress.error {
            Ok(Box::pin(self.take_back(progress, error.clone())).await)
        } else if progress.steps.is_none() {
            Box::pin(self.plan(progress)).await
        } else if progress.remaining().is_empty() {
            Box::pin(self.end(progress)).await
        } else {
            Ok(self.current_steps(progress).await)
        };
        advance.unwrap_or_else(|error| Advance { error: Some(error.into()), ..Advance::default() })
    }

    async fn plan(&self, progress: &Progress) -> Result<Advance, Error> {
        let present = survey::present(self.client, self.project, self.order).await?;
        let plan = plan(self.order, &present)?;
        let facts = survey::facts(self.client, self.project, self.order, &plan).await?;
        let steps = steps(self.order, &present, &plan, &progress.trials, &facts);
        Ok(self.planned(steps, &present, &progress.trials))
    }

    /// The first advance of a rollout with these steps.
    pub fn planned(&self, steps: Vec<Step>, present: &Present, trials: &Trials) -> Advance {
        let gone = trials.keys().filter(|id| present.vms.iter().all(|vm| vm.id != **id));
        let is_release = steps.iter().any(is_change)
            && revision::is_release(self.order, present.application.as_ref(), &present.images);
        Advance {
            steps: Some(steps),
            trials: gone.map(|id| (*id, None)).collect(),
            history: is_release.then(|| HistoryChange::Keep(revision::unfinished(self.order))),
            ..Advance::default()
        }
    }

    async fn end(&self, progress: &Progress) -> Result<Advance, Error> {
        let Self { client, project, order } = *self;
        let (wanted, vms) = (&order.application, self.vms().await?);
        let history = if order.goal == Goal::Remove {
            let jobs = survey::jobs(client, project, order).await?;
            let has_jobs = jobs.iter().any(|job| job.spec.labels.get(JOB_APP_LABEL) == Some(&wanted.name));
            (vms.is_empty() && !has_jobs).then_some(HistoryChange::Forget)
        } else if order.goal == Goal::Scale {
            None
        } else {
            let known = survey::application(client, project, &wanted.name).await?;
            let images = survey::images(client, project).await?;
            // Without changes, it may still complete a rollout that was interrupted.
            let is_known = !progress.finished().any(|(step, _)| is_change(step))
                && known.as_ref().is_none_or(|known| revision::is_current(known, wanted, &images));
            (!is_known)
                .then(|| HistoryChange::Keep(revision::complete(wanted, known.as_ref(), &vms, &images)))
        };
        let has_ended = !matches!(&history, Some(HistoryChange::Keep(revision)) if !revision.complete);
        Ok(Advance { history, has_ended, ..Advance::default() })
    }

    /// A failure does not cancel the other steps, which may have stopped their VMs by then.
    async fn current_steps(&self, progress: &Progress) -> Advance {
        let (creations, lists) = (Creations::of(self, progress.current()), Lists::new(self));
        let (lanes, mut advance) = (Vec::from_iter(lanes(progress.current())), Advance::default());
        let work: Vec<_> = lanes.iter().map(|lane| self.lane(lane, progress, &creations, &lists)).collect();
        let outcomes = join_all(work).await;
        for (lane, mut outcomes) in lanes.iter().zip(outcomes) {
            // All lanes together could use up a rate limit again and again, so these continue one by one.
            let mut pauses = Pauses::default();
            while lanes.len() > 1
                && outcomes.iter().any(is_rate_limited)
                && let Some(pause) = pauses.within(RATE_LIMIT_TIME, None)
            {
                tokio::time::sleep(pause).await;
                outcomes = Box::pin(self.lane(lane, progress, &creations, &lists)).await;
            }
            for (result, trial) in outcomes {
                advance.trials.extend(trial);
                advance.results.push(result.unwrap_or_else(|error| {
                    advance.error.get_or_insert(error.into());
                    StepResult::Failed
                }));
            }
        }
        advance
    }

    /// Carries out steps one after the other, and skips those after a failure.
    async fn lane(
        &self,
        steps: &[Step],
        progress: &Progress,
        creations: &Creations<'_>,
        lists: &Lists<'_>,
    ) -> Vec<Outcome> {
        let mut outcomes = Vec::<Outcome>::new();
        for step in steps {
            outcomes.push(if outcomes.iter().all(|(result, _)| result.is_ok()) {
                self.step(step, progress, creations, lists).await
            } else {
                (Ok(StepResult::Skipped), None)
            });
        }
        outcomes
    }

    async fn step(
        &self,
        step: &Step,
        progress: &Progress,
        creations: &Creations<'_>,
        lists: &Lists<'_>,
    ) -> Outcome {
        let Task::Vm(id, task) = &step.task else {
            return (Box::pin(self.other_step(step, progress, lists)).await, None);
        };
        let (text, name, before) = (id.to_string(), step.name.as_str(), progress.trials.get(id));
        let (vm, mut trial) = (self.vm(&text), before.cloned());
        let result = match task {
            VmTask::Remove(disk) => {
                let is_awaited = root_layers::is_awaited(&progress.trials, *id, *id);
                Box::pin(self.remove(vm, *disk, is_awaited)).await.map(|()| trial = None)
            }
            VmTask::AwaitRemoval => self.await_removal(vm, name).await,
            VmTask::Create(creation) => Box::pin(self.create(*id, name, creation, creations, lists)).await,
            VmTask::PrepareReplacement(old) => {
                Box::pin(self.successor_trial(*old, progress)).await.map(|new| trial = Some(new))
            }
            VmTask::CopyFiles => self.check_files(vm, name).await,
            VmTask::Start(after) => self.start(vm, *after).await,
            VmTask::StoreGrace => self.store_grace(vm, name).await,
            VmTask::AwaitReady => Box::pin(self.ready(vm)).await.map(drop),
            VmTask::CheckReplicas => Box::pin(self.check_replicas(vm, name, progress)).await,
            VmTask::PrepareChange => {
                Box::pin(self.prepare_change(vm, name, progress, &mut trial, lists)).await
            }
            VmTask::Change(start) => Box::pin(self.change(vm, name, *start, &mut trial, lists)).await,
            VmTask::VerifyChange | VmTask::Verify if trial.is_none() => {
                return (Ok(StepResult::Skipped), None);
            }
            VmTask::VerifyChange | VmTask::Verify => Box::pin(self.verify(vm, &mut trial)).await,
        };
        if let Some(ended) = before.filter(|_| result.is_ok() && trial.is_none()) {
            Box::pin(self.discard_predecessor(*id, ended, &progress.trials, lists)).await;
        }
        (result.map(|()| StepResult::Done), (trial.as_ref() != before).then_some((*id, trial)))
    }

    fn vm<'b>(&'b self, name: &'b str) -> VmRef<'b> {
        VmRef { client: self.client, project: self.project, name }
    }

    async fn vms(&self) -> Result<Vec<VmView>, Error> {
        Ok(survey::vms(self.client, self.project, &self.order.application.name).await?)
    }

    /// The service of the VM with this name.
    fn template(&self, vm: &str) -> Result<Template<'a>, Error> {
        Ok(Template::of(self.order, entry(&self.order.application.services, vm)?))
    }

    fn timeout(&self) -> Option<Duration> {
        self.order.options.timeout_ms.map(Duration::from_millis)
    }

    /// Milliseconds that the guest of a VM gets to shut down.
    fn grace_ms(&self, view: &VmView) -> u64 {
        let of_file =
            self.order.application.stop_grace_seconds(view).map(|seconds| u64::from(seconds) * 1000);
        self.order.options.stop_grace_ms.or(of_file).or(view.spec.stop_grace_ms).unwrap_or_else(grace_default)
    }
}

fn is_rate_limited((result, _): &Outcome) -> bool {
    matches!(result, Err(Error::Client(error)) if error.status() == Some(429))
}

fn is_change(step: &Step) -> bool {
    !matches!(step.task, Task::Vm(_, VmTask::StoreGrace))
}

/// The service or job with a VM of this name.
fn entry<'a>(entries: &'a [ServiceSpec], name: &str) -> Result<&'a ServiceSpec, Error> {
    entries.iter().find(|entry| entry.vms.iter().any(|vm| vm == name)).ok_or_else(|| Error::State {
        message: format!("the rollout has a step for {name:?}, which the application does not describe"),
        suggestion: "apply the file again".into(),
        kind: Kind::Other,
    })
}
