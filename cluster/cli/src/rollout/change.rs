//! Changes VMs that exist, and takes a change back if the VM does not work after it.

use std::time::Duration;

use blixard_api::client::{ClientError, Wait};
use blixard_api::health::HealthState;
use blixard_api::update::{UpdateOptions, UpdatePlan};
use blixard_api::vm::{Desired, StopVm, VmView};
use serde_json::{Value, json};

use super::worker::{END_TIME, Worker};
use crate::application::plan::{must_stop, short};
use crate::application::reverse::reverse;
use crate::error::{CliError, code};
use crate::exit::{ended, exit_code, failed};
use crate::output::Output;
use crate::output::progress::Progress;
use crate::remote::lifecycle::wait_for_shutdown;
use crate::remote::pull::{self, lacks_only_the_image};
use crate::remote::wait::VmRef;

/// A VM without a health check must have run for this long after a change.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// How often a change is taken back again if others change the VM at the same time.
const TRIES_MAX: usize = 8;

impl Worker<'_> {
    /// What a change would do. Pulls its image if the cluster does not have that.
    ///
    /// # Errors
    /// The image cannot be pulled. The inner error is that of the change itself.
    pub async fn planned(
        &self,
        vm: VmRef<'_>,
        patch: &mut Value,
    ) -> Result<Result<UpdatePlan, ClientError>, CliError> {
        match vm.client.plan_update(vm.project, vm.name, patch).await {
            Err(error) if lacks_only_the_image(&error) => {}
            other => return Ok(other),
        }
        if let Some(image) = patch.pointer_mut("/spec/image") {
            let pulled = pull::missing(self.context, image.as_str().unwrap_or_default(), None).await?;
            *image = json!(pulled.name);
        }
        Ok(vm.client.plan_update(vm.project, vm.name, patch).await)
    }

    /// Changes a VM, and changes it back if it does not work then. `left` is the number of VMs that would
    /// follow.
    ///
    /// # Errors
    /// The change is refused, or the VM does not work after it.
    pub async fn change(&self, old: &VmView, patch: &Value, left: usize) -> Result<(), CliError> {
        let id = old.id.to_string();
        let vm = self.context.vm(&id);
        let mut patch = patch.clone();
        let restarts = match self.planned(vm, &mut patch).await? {
            Ok(plan) => must_stop(&patch) || !plan.next_start.is_empty(),
            // It says that the VM must be stopped.
            Err(error) if error.status() == Some(409) && must_stop(&patch) => true,
            Err(error) => return Err(error.into()),
        };
        let (changed, error) = match self.submit(vm, old, &patch, restarts).await {
            // Nothing was changed here. If another user has changed the VM meanwhile, it stays that way.
            Ok(Err(refused)) => return Err(refused.into()),
            Ok(Ok(_)) if !restarts => return Ok(()),
            Ok(Ok(changed)) => match self.healthy(vm, true).await {
                Ok(_) => return Ok(()),
                Err(error) => (changed, error),
            },
            // The VM may have been changed and not started.
            Err(error) => (vm.client.vm(vm.project, &id).await?, error),
        };
        let now_it = match self.go_back(vm, old, &changed).await {
            Ok(()) => "It has its earlier configuration again".to_owned(),
            Err(other) => format!("It could not be changed back: {other}"),
        };
        Err(stopped(&old.name, &error, &now_it, left))
    }

    /// Takes back a change. What another user has changed since stays.
    async fn go_back(&self, vm: VmRef<'_>, old: &VmView, changed: &VmView) -> Result<(), CliError> {
        let images = vm.client.list_images().await?.items;
        let name = short(&old.spec.image);
        // The name may refer to another image by now.
        let is_same = images.iter().any(|image| image.name == name && image.digest == old.image_digest);
        let image = if is_same { &old.spec.image } else { &old.image_digest };
        let mut tries = 0;
        loop {
            tries += 1;
            let now = vm.client.vm(vm.project, vm.name).await?;
            match self.submit(vm, &now, &reverse(old, changed, &now, image), true).await? {
                Err(error) if error.status() == Some(412) && tries < TRIES_MAX => {}
                other => return Ok(other.map(drop)?),
            }
        }
    }

    /// Sends a change, and restarts the VM if necessary. The inner error is that of the change itself.
    async fn submit(
        &self,
        vm: VmRef<'_>,
        now: &VmView,
        patch: &Value,
        restarts: bool,
    ) -> Result<Result<VmView, ClientError>, CliError> {
        let (client, project) = (vm.client, vm.project);
        let runs = now.desired == Desired::Running && !ended(now);
        let stops = restarts && runs && must_stop(patch);
        let grace_ms = self.grace_ms(now);
        let grace = Duration::from_millis(grace_ms);
        if stops {
            client.stop_vm(project, vm.name, StopVm { grace_ms: Some(grace_ms) }).await?;
            vm.wait(&["stopped", "failed"], Some(END_TIME + grace)).await?;
        }
        let restart_grace_ms = (restarts && runs && !stops).then_some(grace_ms);
        let if_generation = (!stops).then_some(now.generation);
        let changed = client
            .update_vm(project, vm.name, patch, UpdateOptions { restart_grace_ms, if_generation })
            .await;
        if stops || !runs {
            client.start_vm(project, vm.name).await?;
        }
        if restart_grace_ms.is_some() && changed.is_ok() && self.wanted.stop_grace_seconds(now).is_some() {
            wait_for_shutdown(vm, grace).await?;
        }
        Ok(changed)
    }

    /// Waits until a VM is ready and its workload has started.
    ///
    /// # Errors
    /// It has failed, or makes no progress.
    pub async fn ready(&self, vm: VmRef<'_>) -> Result<VmView, CliError> {
        let silent = Progress::start(Output { quiet: true, ..self.context.output }, "");
        vm.wait_started(None, self.timeout, &silent).await
    }

    /// Waits until a VM is ready and its health check has succeeded. Without a check, a VM that was changed
    /// has to run for a moment.
    ///
    /// # Errors
    /// It is unhealthy or has failed.
    pub async fn healthy(&self, vm: VmRef<'_>, changed: bool) -> Result<VmView, CliError> {
        let mut view = self.ready(vm).await?;
        if !ended(&view) && view.health.is_some() {
            view = vm.wait(&["healthy", "unhealthy", "stopped", "failed"], self.timeout).await?;
        } else if !ended(&view) && changed {
            let until = ["stopped", "failed"].map(str::to_owned).to_vec();
            let wait = Wait { until, time: SETTLE_TIME };
            match vm.client.wait_vm(vm.project, vm.name, &wait).await {
                Err(error) if error.status() == Some(408) => return Ok(view),
                other => view = other?,
            }
        }
        if ended(&view) && !matches!(exit_code(&view), Ok(0)) {
            return Err(failed(&view));
        }
        match &view.health {
            Some(health) if !ended(&view) && health.state == HealthState::Unhealthy => Err(CliError::Vm {
                message: format!("VM {:?} is not healthy: {}", view.name, health.output.trim()),
                suggestion: format!("blixard logs {}", view.name),
                code: code::ERROR,
            }),
            _ => Ok(view),
        }
    }
}

/// The error for a VM that does not work after a change.
pub fn stopped(name: &str, error: &CliError, now: &str, left: usize) -> CliError {
    let others = match left {
        0 => String::new(),
        1 => ", and 1 other VM was not changed".to_owned(),
        _ => format!(", and {left} other VMs were not changed"),
    };
    CliError::Vm {
        message: format!("VM {name:?} does not work after the change: {error}. {now}{others}"),
        suggestion: format!("blixard logs {name}; correct the file, and apply it again"),
        code: error.code(),
    }
}
