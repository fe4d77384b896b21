//! Changes VMs that exist.

use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_api::rollout::progress::{Progress, Trial};
use blixard_api::update::{RunningConfig, UpdateOptions};
use blixard_api::vm::{Desired, VmView};
use serde_json::{Value, json};

use super::Runner;
use super::lists::Lists;
use crate::error::Error;
use crate::exit::{ended, has_failed, is_held, runs};
use crate::plan::patch::{is_behind, must_stop};
use crate::plan::reverse::config;
use crate::wait::VmRef;

impl Runner<'_> {
    /// A VM as it is now, and the patch that it still needs.
    async fn compared(&self, vm: VmRef<'_>, name: &str, lists: &Lists<'_>) -> Result<(VmView, Value), Error> {
        let images = lists.images().await?;
        let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
        let patch = self.template(name)?.patch(&view, images);
        Ok((view, patch))
    }

    /// Puts a VM on trial if its change needs a restart. An earlier trial keeps its saved configuration.
    pub(super) async fn prepare_change(
        &self,
        vm: VmRef<'_>,
        name: &str,
        progress: &Progress,
        trial: &mut Option<Trial>,
        lists: &Lists<'_>,
    ) -> Result<(), Error> {
        let (view, patch) = self.compared(vm, name, lists).await?;
        let restarts =
            match vm.client.call(endpoint::UpdateVm.at((vm.project, vm.name)).dry_run().json(&patch)).await {
                Ok(plan) => must_stop(&patch) || is_behind(&view) || !plan.next_start.is_empty(),
                // It says that the VM must be stopped.
                Err(error) if error.status() == Some(409) && must_stop(&patch) => true,
                Err(error) => return Err(error.into()),
            };
        let new = Trial { start: view.start, generation: view.generation, ..Trial::default() };
        if let Some(earlier) = trial {
            // Otherwise the coming change would look like that of another user.
            earlier.after = None;
        }
        if !restarts {
            // Finished work runs again with its new configuration, but must not be repeated with the old one.
            if view.desired == Desired::Running
                && ended(&view)
                && !has_failed(&view)
                && trial.as_ref().is_none_or(|trial| trial.before.is_none())
            {
                *trial = Some(new);
            }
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
            *trial = Some(Trial { before: Some(before), ..new });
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
        lists: &Lists<'_>,
    ) -> Result<(), Error> {
        let (view, patch) = self.compared(vm, name, lists).await?;
        if self.order.options.no_start {
            self.stop(vm, &view).await?;
            vm.client.update_vm(vm.project, vm.name, &patch, UpdateOptions::default()).await?;
            return Ok(());
        }
        // An earlier attempt of this step may have started work that has ended by now.
        let has_run = patch == json!({}) && view.start > start;
        let starts = is_held(&view) || (ended(&view) && !has_run);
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

    pub(super) async fn store_grace(&self, vm: VmRef<'_>, name: &str) -> Result<(), Error> {
        let patch = json!({ "spec": { "stop_grace_ms": self.template(name)?.spec().stop_grace_ms } });
        vm.client.update_vm(vm.project, vm.name, &patch, UpdateOptions::default()).await?;
        Ok(())
    }

    /// Sends a change. The inner error is that of the change itself.
    pub(super) async fn submit(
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
            vm.client.call(endpoint::StartVm.at((vm.project, vm.name))).await?;
        }
        Ok(changed)
    }
}
