//! Waits until VMs work.

use std::collections::HashSet;
use std::time::Duration;

use blixard_api::application_spec::Until;
use blixard_api::client::Wait;
use blixard_api::endpoint;
use blixard_api::health::HealthState;
use blixard_api::rollout::StepResult;
use blixard_api::rollout::progress::{Progress, Trial};
use blixard_api::vm::{Desired, VmView};
use futures::future::try_join_all;

use super::Runner;
use crate::REQUESTS_AT_ONCE;
use crate::error::{Error, Kind, unless};
use crate::exit::{ended, exit_code, failed, how_it_ended, works};
use crate::plan::reverse::config;
use crate::wait::{ONE_WAIT, VmRef};

/// A VM without a health check must have run for this long after a change.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Time after which a wait without a limit checks whether the host of the VM still answers.
const HOST_CHECK: Duration = Duration::from_secs(30);
/// Most replicas that are asked whether a new configuration works.
const WITNESSES_MAX: usize = 3;

impl Runner<'_> {
    /// Waits until all VMs are healthy, or ready if they have no health check. Work that has ended counts
    /// too.
    ///
    /// # Errors
    /// A VM is unhealthy or has failed.
    pub async fn all_healthy(&self) -> Result<(), Error> {
        for names in Vec::from_iter(self.order.application.vms()).chunks(REQUESTS_AT_ONCE) {
            try_join_all(names.iter().map(|name| self.healthy(self.vm(name), false))).await?;
        }
        Ok(())
    }

    /// Waits until a service has reached what others wait for. The result is `Skipped` if it has failed, and
    /// none of them requires it.
    ///
    /// # Errors
    /// One of its VMs is unhealthy or has failed.
    pub async fn await_service(&self, service: &str, until: Until) -> Result<StepResult, Error> {
        let waits = self.order.application.services.iter().flat_map(|other| &other.after);
        let is_optional = waits.filter(|it| it.service == service && it.until == until).all(|it| it.optional);
        match self.await_vms(service, until).await {
            Err(Error::State { .. }) if is_optional => Ok(StepResult::Skipped),
            other => other.map(|()| StepResult::Done),
        }
    }

    async fn await_vms(&self, service: &str, until: Until) -> Result<(), Error> {
        let Some(service) = self.order.application.service(service) else { return Ok(()) };
        for name in &service.vms {
            let vm = self.vm(name);
            match until {
                Until::Ready => drop(self.ready(vm).await?),
                Until::Healthy => drop(self.healthy(vm, false).await?),
                Until::Completed => {
                    let view = self.until(vm, &["stopped", "failed"]).await?;
                    if !matches!(exit_code(&view), Ok(0)) {
                        return Err(failed(&view));
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks a VM, and ends its trial if it works.
    pub(super) async fn verify(&self, vm: VmRef<'_>, trial: &mut Option<Trial>) -> Result<(), Error> {
        let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
        if self.order.application.stop_grace_seconds(&view).is_some() || view.spec.stop_grace_ms.is_some() {
            vm.wait_for_shutdown(Duration::from_millis(self.grace_ms(&view))).await?;
        }
        let checked = self.healthy(vm, true).await;
        let is_stopped =
            vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?.desired != Desired::Running;
        if let Some(trial) = trial {
            trial.is_stopped = is_stopped;
            trial.after.get_or_insert_with(|| config(&view));
        }
        if is_stopped {
            return Err(Error::State {
                message: format!("another command has stopped VM {:?} before it was checked", view.name),
                suggestion: "blixard events".into(),
                kind: Kind::Other,
            });
        }
        checked.map(|_| *trial = None)
    }

    /// Refuses to restart a VM that works, if other replicas have its new configuration and do not work.
    pub(super) async fn check_replicas(
        &self,
        vm: VmRef<'_>,
        name: &str,
        progress: &Progress,
    ) -> Result<(), Error> {
        let witnesses = witnesses(&self.template(name)?.service.vms, progress);
        let Some(view) =
            unless(404, vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await)?.filter(works)
        else {
            return Ok(());
        };
        let mut refusal = Ok(());
        for (other, is_verified) in witnesses {
            let (message, kind) = match self.healthy(self.vm(other), !is_verified).await {
                // Work may end, but not a service that has a health check.
                Ok(it) if it.desired != Desired::Running => (format!("VM {other:?} has ended"), Kind::Other),
                Ok(it) if ended(&it) && view.health.is_some() => {
                    (format!("VM {other:?} has ended: {}", how_it_ended(&it)), Kind::Other)
                }
                Ok(_) => return Ok(()),
                Err(Error::State { message, kind, .. }) => (message, kind),
                Err(error) => return Err(error),
            };
            refusal = Err(Error::State {
                message: format!(
                    "VM {name:?} was not changed, because its new configuration fails elsewhere: {message}"
                ),
                suggestion: format!(
                    "blixard logs {other}; correct the file or restart that VM, and apply the file again"
                ),
                kind,
            });
        }
        refusal
    }

    /// Waits until a VM is ready and its workload has started.
    pub(super) async fn ready(&self, vm: VmRef<'_>) -> Result<VmView, Error> {
        Box::pin(vm.wait_started(None, self.timeout(), &())).await
    }

    /// Waits for one of these states, but not without end for a VM whose host is gone.
    async fn until(&self, vm: VmRef<'_>, states: &[&str]) -> Result<VmView, Error> {
        loop {
            match vm.wait(states, Some(self.timeout().unwrap_or(HOST_CHECK))).await {
                Err(Error::State { kind: Kind::Timeout, .. }) if self.timeout().is_none() => {}
                other => return other,
            }
            if vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?.unknown.is_some() {
                self.ready(vm).await?;
            }
        }
    }

    /// Waits until a VM is ready and its health check has succeeded. Without a check, a VM that was changed
    /// has to run for a moment.
    async fn healthy(&self, vm: VmRef<'_>, changed: bool) -> Result<VmView, Error> {
        let mut view = self.ready(vm).await?;
        let until = ["healthy", "unhealthy", "stopped", "failed"];
        if !ended(&view) && view.health.is_none() && changed {
            // The next replica may leave its balancer only when this one is back.
            vm.wait(&["warm"], Some(self.timeout().unwrap_or(ONE_WAIT))).await?;
            let wait = Wait { until: until.map(str::to_owned).to_vec(), time: SETTLE_TIME };
            view = match unless(408, vm.client.wait_vm(vm.project, vm.name, &wait).await)? {
                Some(view) => view,
                // The view from before the wait may lack the first health of this start.
                None => vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?,
            };
        }
        if view.unknown.is_some() {
            view = self.ready(vm).await?;
        }
        if !ended(&view) && view.health.is_some() {
            view = self.until(vm, &until).await?;
        }
        if ended(&view) && !matches!(exit_code(&view), Ok(0)) {
            return Err(failed(&view));
        }
        match &view.health {
            Some(health) if !ended(&view) && health.state == HealthState::Unhealthy => Err(Error::State {
                message: format!("VM {:?} is not healthy: {}", view.name, health.output.trim()),
                suggestion: format!("blixard logs {}", view.name),
                kind: Kind::Other,
            }),
            _ => Ok(view),
        }
    }
}

/// The replicas that have the wanted configuration, and whether they have passed a check in this rollout.
fn witnesses<'a>(replicas: &'a [String], progress: &Progress) -> Vec<(&'a str, bool)> {
    let waiting: HashSet<&String> =
        progress.remaining().iter().filter(|step| step.is_verification()).map(|step| &step.name).collect();
    let passed =
        progress.finished().filter(|(step, result)| step.is_verification() && *result == StepResult::Done);
    let passed: HashSet<&String> = passed.map(|(step, _)| &step.name).collect();
    let others = replicas.iter().filter(|name| !waiting.contains(name));
    let mut others: Vec<(&str, bool)> = others.map(|name| (name.as_str(), passed.contains(name))).collect();
    others.sort_by_key(|(_, is_verified)| !is_verified);
    others.truncate(WITNESSES_MAX);
    others
}
