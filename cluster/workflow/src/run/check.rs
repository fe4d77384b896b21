//! Checks the rest of a rollout before its first removal, so that a refusal costs no VM and no port.

use std::collections::{BTreeMap, HashMap};

use blixard_api::VmId;
use blixard_api::application_spec::Until;
use blixard_api::endpoint;
use blixard_api::removal::{CheckSteps, KeepDisk, ServiceStep, VmAction, VmStep};
use blixard_api::rollout::progress::{Disposal, Step, Task, VmTask};
use blixard_api::service::ServiceConfig;
use serde_json::{Value, json};

use super::Runner;
use super::lists::Lists;
use super::placement::Beside;
use crate::error::{Error, unless};
use crate::plan::balancers::meets;
use crate::plan::inherit;
use crate::plan::patch::must_stop;
use crate::plan::present::Present;
use crate::survey;

fn with(action: VmAction, id: VmId, config: &Value) -> VmStep {
    VmStep { action, id, config: config.as_object().cloned().unwrap_or_default(), beside: None }
}

fn plain(action: VmAction, id: VmId) -> VmStep {
    with(action, id, &Value::Null)
}

impl Runner<'_> {
    /// Asks the cluster whether these steps are possible.
    pub(super) async fn check(&self, steps: &[Step], lists: &Lists<'_>) -> Result<(), Error> {
        let present = survey::present(self.client, self.project, self.order).await?;
        let vms: HashMap<_, _> = present.vms.iter().map(|vm| (vm.id, vm)).collect();
        let (mut all, mut removed, mut last_created) = (vec![], vec![], None);
        let (mut jobs, mut services) = (vec![], vec![]);
        // The first new VM of each service, and where the VMs of the present service have to be.
        let (mut firsts, mut beside) = (HashMap::<String, VmId>::new(), Beside::Anywhere);
        // The VMs that no step has changed or removed yet. They can still give ports to a balancer.
        let mut unchanged: BTreeMap<_, _> = present.vms.iter().map(|vm| (vm.id, vm.clone())).collect();
        for Step { name, task, .. } in steps {
            if matches!(task, Task::CreateJob | Task::ChangeJob) {
                jobs.push(self.job(name, lists).await?);
            }
            if let Some(spec) = self.balancer_after(name, task, &present) {
                for vm in unchanged.values_mut() {
                    let Some(ports) = self.ports_beside(vm, &spec.ports) else { continue };
                    all.push(with(VmAction::Update, vm.id, &json!({ "attachments": { "ports": ports } })));
                    vm.attachments.ports = ports;
                }
                let is_new = matches!(task, Task::CreateBalancer);
                services.push(ServiceStep { after: all.len(), name: name.clone(), is_new, spec });
            }
            let &Task::Vm(id, ref task) = task else { continue };
            if matches!(task, VmTask::Remove(_) | VmTask::AwaitRemoval | VmTask::Change(_)) {
                unchanged.remove(&id);
            }
            match task {
                VmTask::Remove(_) | VmTask::AwaitRemoval => {
                    let stays = matches!(task, VmTask::Remove(Disposal::Keep(KeepDisk::Stays)));
                    all.push(plain(if stays { VmAction::RemoveKeepingDisk } else { VmAction::Remove }, id));
                    removed.push(id);
                    continue;
                }
                VmTask::Start(_) => all.push(plain(VmAction::Start, id)),
                VmTask::Change(_) => {
                    let template = self.template(name)?;
                    let patch =
                        vms.get(&id).map(|vm| template.patch(vm, &present.images)).unwrap_or_default();
                    all.extend(must_stop(&patch).then(|| plain(VmAction::Stop, id)));
                    all.extend([with(VmAction::Update, id, &patch), plain(VmAction::Start, id)]);
                }
                VmTask::Create(creation) => {
                    let template = self.template(name)?;
                    let mut config = json!({ "name": name });
                    // Further VMs of a service take the rest from the previous step.
                    let kind = (&template.service.name, &creation.spec);
                    if last_created.replace(kind) != Some(kind) {
                        let mut request = template.request(id, name, &present.images);
                        beside = self.beside(template.service, &removed, lists).await?;
                        inherit::complete(&mut request, creation, beside.constraint());
                        config =
                            json!({ "name": name, "spec": request.spec, "attachments": request.attachments });
                    } else if template.service.fresh_root {
                        // Each replica has its own anonymous volumes.
                        let attachments = template.request(id, name, &present.images).attachments;
                        config = json!({ "name": name, "attachments": attachments });
                    }
                    let first = match &beside {
                        Beside::First(services) => services.iter().find_map(|it| firsts.get(it).copied()),
                        _ => None,
                    };
                    all.push(VmStep { beside: first, ..with(VmAction::Create, id, &config) });
                    firsts.entry(template.service.name.clone()).or_insert(id);
                    if creation.replaces {
                        // Later VMs follow the new one, which will be where the old one is.
                        removed.retain(|old| vms.get(old).is_none_or(|vm| vm.name != *name));
                    }
                }
                _ => continue,
            }
            if self.is_awaited_to_end(&self.template(name)?.service.name) {
                all.push(plain(VmAction::Stop, id));
            }
        }
        let removals = steps.iter().filter(|step| matches!(step.task, Task::RemoveBalancer(_)));
        let without_services = removals.map(|step| step.name.clone()).collect();
        let request = CheckSteps { steps: all, jobs, without_services, services };
        match self.client.call(endpoint::CheckVmSteps.at([self.project]).json(&request)).await {
            // The check needs the right to create VMs, and these steps do not.
            Err(error) if error.status() == Some(403) && last_created.is_none() => {
                let nothing = CheckSteps::default();
                let may_check = unless(
                    403,
                    self.client.call(endpoint::CheckVmSteps.at([self.project]).json(&nothing)).await,
                )?
                .is_some();
                if may_check { Err(error.into()) } else { Ok(()) }
            }
            other => Ok(other?),
        }
    }

    /// The settings of a balancer after a step that creates or changes it.
    fn balancer_after(&self, name: &str, task: &Task, present: &Present) -> Option<ServiceConfig> {
        match task {
            Task::CreateBalancer | Task::ChangeBalancer => Some(self.balancer(name)?.spec),
            Task::FreePorts => {
                let wanted = self.balancer(name)?.spec.ports;
                let mut spec = present.balancers.iter().find(|it| it.name == name)?.spec.clone();
                spec.ports.retain(|port| meets(port, &wanted));
                Some(spec)
            }
            _ => None,
        }
    }

    fn is_awaited_to_end(&self, service: &str) -> bool {
        let mut waits = self.order.application.services.iter().flat_map(|other| &other.after);
        waits.any(|after| after.service == service && after.until == Until::Completed)
    }
}
