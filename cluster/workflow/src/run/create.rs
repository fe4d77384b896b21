//! Creates and starts VMs.

use blixard_api::VmId;
use blixard_api::application_spec::{FILES, FILES_AWAITED};
use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_api::placement::Constraint;
use blixard_api::rollout::progress::Creation;
use blixard_api::update::UpdateOptions;
use blixard_api::vm::{CreateVm, Desired, VmView};
use serde_json::json;

use super::Runner;
use super::placement::Neighbours;
use crate::error::{Error, Kind, unless};
use crate::plan::inherit;
use crate::plan::links::{on_node, unpin};
use crate::wait::VmRef;

impl Runner<'_> {
    pub(super) async fn create(
        &self,
        id: VmId,
        name: &str,
        creation: &Creation,
        neighbours: &Neighbours,
    ) -> Result<(), Error> {
        let template = self.template(name)?;
        let mut request = template.request(id, name, neighbours.images(self).await?);
        if !template.service.files.is_empty() {
            request.spec.labels.insert(FILES.into(), FILES_AWAITED.into());
        }
        let beside = neighbours.constraint(self, template.service).await?;
        inherit::complete(&mut request, creation, beside);
        let mut own = request.spec.placement.constraints.clone();
        let preferred = creation.disk_node.clone().or(self.home_for(&request).await?);
        let at_disk = preferred.as_deref().map(on_node).filter(|at_disk| !own.contains(at_disk));
        let view =
            match unless(404, self.client.call(endpoint::GetVm.at((self.project, &id.to_string()))).await)? {
                Some(view) => view,
                None => {
                    let _turn = neighbours.turn(self).await?;
                    self.submit_new(request, creation, at_disk.clone()).await?
                }
            };
        let is_at_disk = at_disk.is_some_and(|at_disk| view.spec.placement.constraints.contains(&at_disk));
        let has_standby = view.standby.is_some() || view.spec.standby_ms.is_some_and(|ms| ms > 0);
        if (has_standby && unpin(template.service, &mut own)) || is_at_disk {
            // The VM must still be able to leave this node later.
            self.set_constraints(id, &own).await?;
        }
        Ok(())
    }

    /// Creates a VM with the node and the address of the earlier one, as far as that is possible.
    async fn submit_new(
        &self,
        mut request: CreateVm,
        creation: &Creation,
        at_disk: Option<Constraint>,
    ) -> Result<VmView, ClientError> {
        if let Some(at_disk) = at_disk {
            let mut there = request.clone();
            there.spec.placement.constraints.push(at_disk);
            let placed = self.client.explain_vm(self.project, &there).await;
            if placed.is_ok_and(|placed| placed.nodes > 1 && placed.possible > 0) {
                request = there;
            }
        }
        if creation.address.is_some() {
            let mut with_address = request.clone();
            with_address.attachments.address = creation.address;
            match self.send_new(&with_address).await {
                // Another user may have the address by now.
                Err(error @ ClientError::Refused(_)) if !error.retryable() => {}
                other => return other,
            }
        }
        self.send_new(&request).await
    }

    async fn send_new(&self, request: &CreateVm) -> Result<VmView, ClientError> {
        if self.order.options.no_start {
            self.client.create_stopped_vm(self.project, request).await
        } else {
            self.client.create_vm(self.project, request).await
        }
    }

    pub(super) async fn set_constraints(&self, id: VmId, constraints: &[Constraint]) -> Result<(), Error> {
        let patch = json!({ "spec": { "placement": { "constraints": constraints } } });
        self.client.update_vm(self.project, &id.to_string(), &patch, UpdateOptions::default()).await?;
        Ok(())
    }

    /// Checks that the client has copied the files. It removes the VM if that fails.
    pub(super) async fn check_files(&self, vm: VmRef<'_>, name: &str) -> Result<(), Error> {
        let view = unless(404, vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await)?;
        let view = view.filter(|view| view.desired != Desired::Gone);
        if view.is_some_and(|view| view.spec.labels.get(FILES).is_none_or(|files| files != FILES_AWAITED)) {
            return Ok(());
        }
        Err(Error::State {
            message: format!("VM {name:?} has not got its files"),
            suggestion: "repeat the command to continue".into(),
            kind: Kind::Other,
        })
    }

    /// Starts a VM, unless it has had a start after this one. Short work may have ended again by now.
    pub(super) async fn start(&self, vm: VmRef<'_>, after: u64) -> Result<(), Error> {
        if vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?.start <= after {
            vm.client.call(endpoint::StartVm.at((vm.project, vm.name))).await?;
        }
        Ok(())
    }
}
