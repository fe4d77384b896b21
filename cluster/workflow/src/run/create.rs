//! Creates and starts VMs.

use std::collections::HashMap;

use blixard_api::VmId;
use blixard_api::application_spec::{FILES, FILES_AWAITED};
use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_api::placement::Constraint;
use blixard_api::rollout::progress::{Creation, Step, Task, VmTask};
use blixard_api::update::UpdateOptions;
use blixard_api::vm::{CreateVm, Desired, VmView};
use serde_json::json;
use tokio::sync::{Mutex, OnceCell, Semaphore};

use super::Runner;
use super::lists::Lists;
use super::placement::Beside;
use crate::error::{Error, Kind, unless};
use crate::plan::inherit;
use crate::plan::links::{on_node, unpin};
use crate::wait::VmRef;

/// Most VMs that are being created at once. A node runs the hooks of only a few requests.
const CREATIONS_AT_ONCE: usize = 16;

/// The VMs that are created at the same time.
pub(super) struct Creations<'a> {
    by_service: HashMap<&'a str, Replicas>,
    places: Semaphore,
    /// Its holder decides the node of VMs that must be together and were all removed.
    deciding: Mutex<()>,
}

#[derive(Default)]
struct Replicas {
    /// An earlier attempt may have created some of them.
    ids: Vec<VmId>,
    beside: OnceCell<Beside>,
    /// The scheduler can avoid only the nodes of replicas that exist, so they take turns.
    turn: Mutex<()>,
}

impl<'a> Creations<'a> {
    pub fn of(runner: &Runner<'a>, steps: &[Step]) -> Self {
        let mut by_service = HashMap::<&str, Replicas>::new();
        for step in steps {
            if let Task::Vm(id, VmTask::Create(_)) = step.task
                && let Ok(template) = runner.template(&step.name)
            {
                by_service.entry(&template.service.name).or_default().ids.push(id);
            }
        }
        Self { by_service, places: Semaphore::new(CREATIONS_AT_ONCE), deciding: Mutex::new(()) }
    }
}

impl Runner<'_> {
    pub(super) async fn create(
        &self,
        id: VmId,
        name: &str,
        creation: &Creation,
        all: &Creations<'_>,
        lists: &Lists<'_>,
    ) -> Result<(), Error> {
        let template = self.template(name)?;
        let mut request = template.request(id, name, lists.images().await?);
        if !template.service.files.is_empty() {
            request.spec.labels.insert(FILES.into(), FILES_AWAITED.into());
        }
        let (service, alone) = (template.service, Replicas::default());
        let Replicas { ids, beside, turn } = all.by_service.get(service.name.as_str()).unwrap_or(&alone);
        let mut beside = beside.get_or_try_init(|| self.beside(service, ids, lists)).await?.clone();
        let mut _deciding = None;
        if creation.replaces && matches!(beside, Beside::First(_)) && all.by_service.len() > 1 {
            _deciding = Some(all.deciding.lock().await);
            beside = Box::pin(self.beside(service, ids, &Lists::new(self))).await?;
        }
        inherit::complete(&mut request, creation, beside.constraint());
        let mut own = request.spec.placement.constraints.clone();
        let preferred = creation.disk_node.clone().or(self.home_for(&request, lists).await?);
        let at_disk = preferred.as_deref().map(on_node).filter(|at_disk| !own.contains(at_disk));
        let view =
            match unless(404, self.client.call(endpoint::GetVm.at((self.project, &id.to_string()))).await)? {
                Some(view) => view,
                None => {
                    let waits = ids.len() > 1 && lists.spreads().await?;
                    let _turn = if waits { Some(turn.lock().await) } else { None };
                    let _place = all.places.acquire().await;
                    let has_choice = at_disk.is_some() && lists.nodes().await?.len() != 1;
                    self.submit_new(request, creation, at_disk.clone().filter(|_| has_choice)).await?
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
