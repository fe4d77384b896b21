//! Changes VMs that exist, and takes back the changes that have not passed their checks.

use blixard_api::VmId;
use blixard_api::client::ClientError;
use blixard_api::rollout::progress::{Advance, Progress, Step, Task, Trial, VmTask};
use blixard_api::rollout::{RolloutError, StepResult};
use blixard_api::update::{RunningConfig, UpdateOptions};
use blixard_api::vm::{Desired, VmView};
use serde_json::{Value, json};

use super::Runner;
use crate::error::Error;
use crate::exit::{ended, has_failed, runs};
use crate::plan::patch::{is_behind, is_only_grace, must_stop};
use crate::plan::reverse::{config, reverse};
use crate::survey;
use crate::wait::VmRef;

/// How often a change is taken back again if others change the VM at the same time.
const TRIES_MAX: usize = 8;

impl Runner<'_> {
    /// A VM as it is now, and the patch that it still needs.
    async fn compared(&self, vm: VmRef<'_>, name: &str) -> Result<(VmView, Value), Error> {
        let images = survey::images(self.client).await?;
        let view = vm.client.vm(vm.project, vm.name).await?;
        let patch = self.template(name)?.patch(&view, &images);
        Ok((view, patch))
    }

    /// Puts a VM on trial if its change needs a restart. An earlier trial keeps its way back.
    pub(super) async fn prepare_change(
        &self,
        vm: VmRef<'_>,
        name: &str,
        progress: &Progress,
        trial: &mut Option<Trial>,
    ) -> Result<(), Error> {
        let (view, patch) = self.compared(vm, name).await?;
        let restarts = match vm.client.plan_update(vm.project, vm.name, &patch).await {
            Ok(plan) => must_stop(&patch) || is_behind(&view) || !plan.next_start.is_empty(),
            // It says that the VM must be stopped.
            Err(error) if error.status() == Some(409) && must_stop(&patch) => true,
            Err(error) => return Err(error.into()),
        };
        if !restarts {
            return Ok(());
        }
        self.check_replicas(vm, name, progress).await?;
        if trial.as_ref().is_none_or(|trial| trial.before.is_none()) {
            // What waits for the next start has not been tried either.
            let running = view.running.as_deref().map(|running| RunningConfig {
                attachments: running.attachments.with_secrets(&view.secrets),
                ..running.clone()
            });
            let before = running.filter(|_| is_behind(&view)).unwrap_or_else(|| config(&view));
            *trial = Some(Trial { start: view.start, before: Some(before), after: None });
        }
        Ok(())
    }

    /// Changes a VM, and restarts it if it is on trial. `start` is its start when the step was planned.
    pub(super) async fn change(
        &self,
        vm: VmRef<'_>,
        name: &str,
        start: u64,
        trial: &mut Option<Trial>,
    ) -> Result<(), Error> {
        let (view, patch) = self.compared(vm, name).await?;
        // An earlier attempt of this step may have started work that has ended by now.
        let has_run = patch == json!({}) && view.start > start;
        let is_done = is_only_grace(&patch) && !has_failed(&view);
        let starts = view.desired == Desired::Stopped || (ended(&view) && !has_run && !is_done);
        match self.submit(vm, &view, &patch, trial.is_some(), starts).await? {
            Ok(changed) => {
                if let Some(trial) = trial {
                    trial.after = Some(config(&changed));
                }
                Ok(())
            }
            Err(error) => {
                // Nothing was changed here. If another user has changed the VM meanwhile, it stays that way.
                let is_refused = error.refusal().is_some() && !error.retryable();
                trial.take_if(|trial| is_refused && trial.start == view.start);
                Err(error.into())
            }
        }
    }

    /// Sends a change. The inner error is that of the change itself.
    async fn submit(
        &self,
        vm: VmRef<'_>,
        now: &VmView,
        patch: &Value,
        may_restart: bool,
        starts: bool,
    ) -> Result<Result<VmView, ClientError>, Error> {
        // Only a stop ends the rescue mode. An earlier attempt of this step may have begun one.
        let is_stopping = now.desired == Desired::Stopped && !ended(now);
        let stops = may_restart && (is_stopping || (runs(now) && (must_stop(patch) || now.rescue)));
        if stops {
            self.stop(vm, now).await?;
        }
        let options = UpdateOptions {
            restart_grace_ms: (may_restart && runs(now) && !stops).then(|| self.grace_ms(now)),
            if_generation: (!stops).then_some(now.generation),
        };
        let changed = vm.client.update_vm(vm.project, vm.name, patch, options).await;
        if stops || starts {
            vm.client.start_vm(vm.project, vm.name).await?;
        }
        Ok(changed)
    }

    /// Ends a rollout that has failed: gives all VMs on trial their earlier configuration.
    pub(super) async fn take_back(&self, progress: &Progress, mut error: RolloutError) -> Advance {
        let failed =
            progress.finished().find(|(_, result)| *result == StepResult::Failed).map(|(step, _)| step);
        let mut advance = Advance { has_ended: true, ..Advance::default() };
        for (id, trial) in &progress.trials {
            let mut outcome = "It keeps its new configuration".to_owned();
            if let Some(before) = &trial.before {
                let left = match self.go_back(*id, trial, before).await {
                    Ok(()) => {
                        outcome = "It has its earlier configuration again".into();
                        None
                    }
                    Err(other) => {
                        outcome = format!("It could not be changed back: {other}");
                        // The next rollout checks the VM again.
                        let may_succeed = matches!(&other, Error::Client(error) if error.retryable());
                        Some(if may_succeed { trial.clone() } else { Trial::default() })
                    }
                };
                advance.trials.push((*id, left));
            }
            if let Some(Step { name, task: Task::Vm(of, VmTask::Verify | VmTask::VerifyChange), .. }) = failed
                && of == id
            {
                let (cause, others) = (&error.body.message, self.unchanged_others(name, progress));
                error.body.message =
                    format!("VM {name:?} does not work after the change: {cause}. {outcome}{others}");
                error.body.suggestion =
                    Some(format!("blixard logs {name}; correct the file, and apply it again"));
            }
        }
        Advance { error: Some(error), ..advance }
    }

    /// Takes back a change. What another user has changed since stays.
    async fn go_back(&self, id: VmId, trial: &Trial, before: &RunningConfig) -> Result<(), Error> {
        let (id, images) = (id.to_string(), survey::images(self.client).await?);
        let vm = self.vm(&id);
        let image =
            images.reference(&before.spec.image, &before.image_digest).unwrap_or(&before.image_digest);
        let mut tries = 0;
        loop {
            tries += 1;
            let view = vm.client.vm(vm.project, vm.name).await?;
            let now = config(&view);
            let patch = reverse(before, trial.after.as_ref().unwrap_or(&now), &now, image);
            // An earlier attempt may have started work that has succeeded by now.
            let starts = view.desired == Desired::Stopped || has_failed(&view);
            match self.submit(vm, &view, &patch, true, starts).await? {
                Err(error) if error.status() == Some(412) && tries < TRIES_MAX => {}
                other => return Ok(other.map(drop)?),
            }
        }
    }

    /// Says how many other VMs of a service would have followed this one.
    fn unchanged_others(&self, name: &str, progress: &Progress) -> String {
        let replicas =
            self.template(name).map(|template| template.service.vms.as_slice()).unwrap_or_default();
        let is_check = |step: &&Step| matches!(step.task, Task::Vm(_, VmTask::Verify | VmTask::VerifyChange));
        match progress
            .remaining()
            .iter()
            .filter(is_check)
            .filter(|step| replicas.contains(&step.name))
            .count()
        {
            0 => String::new(),
            1 => ", and 1 other VM was not changed".to_owned(),
            left => format!(", and {left} other VMs were not changed"),
        }
    }
}
