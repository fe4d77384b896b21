//! Takes back the changes that have not passed their checks.

use blixard_api::VmId;
use blixard_api::endpoint;
use blixard_api::rollout::progress::{Advance, Progress, Step, Task, Trial, VmTask};
use blixard_api::rollout::{RolloutError, StepResult};
use blixard_api::vm::Desired;
use futures::future::join_all;
use serde_json::Value;

use super::Runner;
use super::lists::Lists;
use crate::error::Error;
use crate::exit::has_failed;
use crate::plan::reverse::{config, reverse};

/// How often a change is taken back again if others change the VM at the same time.
const TRIES_MAX: usize = 8;

impl Runner<'_> {
    /// Ends a rollout that has failed: gives all VMs on trial their earlier configuration.
    pub(super) async fn take_back(&self, progress: &Progress, mut error: RolloutError) -> Advance {
        // The error is that of the first one.
        let mut failed =
            progress.finished().filter(|(_, result)| *result == StepResult::Failed).map(|it| it.0);
        let (failed, others) = (failed.next(), Vec::from_iter(failed.map(|step| step.name.as_str())));
        let mut advance = Advance { has_ended: true, ..Advance::default() };
        let lists = Lists::new(self);
        let work: Vec<_> =
            progress.trials.iter().map(|(id, trial)| self.go_back(*id, trial, &lists)).collect();
        for ((id, trial), result) in progress.trials.iter().zip(join_all(work).await) {
            let mut outcome = "It keeps its new configuration".to_owned();
            if let Some(before) = &trial.before {
                // The cluster keeps no earlier settings of an image, so their change cannot be taken back.
                let is_alike = trial.after.as_ref().is_some_and(|after| {
                    (&after.spec, &after.image_digest) == (&before.spec, &before.image_digest)
                        && after.attachments.copies == before.attachments.copies
                });
                match result {
                    Ok(()) => {
                        outcome = "It has its earlier configuration again".into();
                        if is_alike {
                            outcome += ", but with the present settings of its image";
                        }
                        let copies = trial.after.as_ref().map(|after| &after.attachments.copies);
                        if trial.predecessor.is_none()
                            && copies.is_some_and(|it| *it != before.attachments.copies)
                        {
                            outcome += ", except for the files that were sent to it";
                        }
                        advance.trials.push((*id, None));
                    }
                    // The trial stays for the next rollout. Naming it asks the leader for another attempt.
                    Err(other) => {
                        outcome = format!("It could not be changed back: {other}");
                        if matches!(&other, Error::Client(error) if error.retryable() || error.status() == Some(401))
                        {
                            advance.trials.push((*id, Some(trial.clone())));
                        }
                    }
                }
            }
            if let Some(Step { name, task: Task::Vm(of, VmTask::Verify | VmTask::VerifyChange), .. }) = failed
                && of == id
            {
                let (cause, left) = (&error.body.message, self.unchanged_others(name, progress));
                error.body.message =
                    format!("VM {name:?} does not work after the change: {cause}. {outcome}{left}");
                error.body.suggestion =
                    Some(format!("blixard logs {name}; correct the file, and apply it again"));
            }
        }
        if !others.is_empty() && failed.is_some_and(Step::is_verification) {
            error.body.message += &format!(". These VMs have failed too: {}", others.join(", "));
        }
        Advance { error: Some(error), ..advance }
    }

    /// Takes back a change. What another user has changed since stays.
    async fn go_back(&self, id: VmId, trial: &Trial, lists: &Lists<'_>) -> Result<(), Error> {
        let Some(before) = &trial.before else { return Ok(()) };
        let (id, images) = (id.to_string(), lists.images().await?);
        let vm = self.vm(&id);
        let image =
            images.reference(&before.spec.image, &before.image_digest).unwrap_or(&before.image_digest);
        if let Some(old) = &trial.predecessor {
            return Box::pin(self.bring_back(old, before, image, !trial.is_stopped)).await;
        }
        let mut tries = 0;
        loop {
            tries += 1;
            let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
            let now = config(&view);
            let mut patch = reverse(before, trial.after.as_ref().unwrap_or(&now), &now, image);
            // The disk has the new files, so the guest would wait for the earlier ones in vain.
            if let Some(attachments) = patch.pointer_mut("/attachments").and_then(Value::as_object_mut) {
                attachments.remove("copies");
            }
            // An earlier attempt may have started work that has succeeded by now.
            let stays_stopped = trial.is_stopped && view.desired == Desired::Stopped;
            let starts = !stays_stopped && (view.desired == Desired::Stopped || has_failed(&view));
            match self.submit(vm, &view, &patch, !stays_stopped, starts).await? {
                Err(error) if error.status() == Some(412) && tries < TRIES_MAX => {}
                other => return Ok(other.map(drop)?),
            }
        }
    }

    /// Says how many other VMs of a service would have followed this one.
    fn unchanged_others(&self, name: &str, progress: &Progress) -> String {
        let replicas =
            self.template(name).map(|template| template.service.vms.as_slice()).unwrap_or_default();
        match progress
            .remaining()
            .iter()
            .filter(|step| step.is_verification())
            .filter(|step| replicas.contains(&step.name))
            .count()
        {
            0 => String::new(),
            1 => ", and 1 other VM was not changed".to_owned(),
            left => format!(", and {left} other VMs were not changed"),
        }
    }
}
