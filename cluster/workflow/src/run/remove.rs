//! Stops and removes VMs.

use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::removal::KeepDisk;
use blixard_api::rollout::progress::Disposal;
use blixard_api::vm::{Desired, ReasonCode, StopVm, VmView};

use super::Runner;
use crate::error::{Error, Kind, unless};
use crate::exit::ended;
use crate::plan::disks::is_root_layer;
use crate::wait::{DONE_TIME, VmRef};

impl Runner<'_> {
    /// `is_awaited` says whether a trial can go back to this VM.
    pub(super) async fn remove(&self, vm: VmRef<'_>, disk: Disposal, is_awaited: bool) -> Result<(), Error> {
        let view = unless(404, vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await)?;
        if let Some(view) = view.filter(|view| view.desired != Desired::Gone) {
            // Let the workload end cleanly, as `docker compose down` does.
            if !ended(&view) {
                match self.stop(vm, &view).await {
                    // Another user has removed it.
                    Err(Error::Client(error)) if error.status() == Some(404) => return Ok(()),
                    other => other?,
                }
            }
            let removed = match disk {
                Disposal::Keep(KeepDisk::Fallback) if !is_awaited && is_root_layer(&view.spec) => {
                    vm.client
                        .call(
                            endpoint::DeleteVm
                                .at((vm.project, vm.name))
                                .flag("force", true)
                                .flag("volumes", true),
                        )
                        .await
                }
                Disposal::Keep(keep) => vm.client.delete_vm_keeping_disk(vm.project, vm.name, keep).await,
                Disposal::Delete => {
                    vm.client
                        .call(
                            endpoint::DeleteVm
                                .at((vm.project, vm.name))
                                .flag("force", true)
                                .flag("volumes", true),
                        )
                        .await
                }
            };
            unless(404, removed)?;
        }
        vm.wait_gone(DONE_TIME).await
    }

    pub(super) async fn await_removal(&self, vm: VmRef<'_>, name: &str) -> Result<(), Error> {
        match vm.wait_gone(self.timeout().unwrap_or(DONE_TIME)).await {
            Err(Error::State { kind: Kind::Timeout, .. }) => Err(Error::State {
                message: format!(
                    "VM {name:?} cannot be created, because its node still removes the earlier one"
                ),
                suggestion: format!("blixard inspect {name}; blixard node ls"),
                kind: Kind::Timeout,
            }),
            other => other,
        }
    }

    pub(super) async fn stop(&self, vm: VmRef<'_>, view: &VmView) -> Result<(), Error> {
        // A guest that cannot continue cannot shut down either.
        let grace_ms = if view.has_reason(ReasonCode::UnfitProcessor) { 0 } else { self.grace_ms(view) };
        vm.client
            .call(endpoint::StopVm.at((vm.project, vm.name)).json(&StopVm { grace_ms: Some(grace_ms) }))
            .await?;
        vm.wait(&["stopped", "failed"], Some(DONE_TIME + Duration::from_millis(grace_ms))).await.map(drop)
    }
}
