//! Checks the rest of a plan before its first removal, so that a refusal does not cost a VM.

use blixard_api::VmId;
use blixard_api::removal::{CheckSteps, VmAction, VmStep};
use blixard_api::vm::VmView;
use serde_json::{Value, json};

use super::kept::Keeping;
use super::worker::{Worker, note};
use crate::application::plan::{Action, Plan, Step, must_stop};
use crate::application::wanted::{APP, Service, Until};
use crate::error::CliError;
use crate::options::pull::PullWhen;
use crate::remote::pull::{lacks_only_the_image, with_image};

fn step(action: VmAction, id: VmId, config: &Value) -> VmStep {
    VmStep { action, id, config: config.as_object().cloned().unwrap_or_default() }
}

fn plain(action: VmAction, id: VmId) -> VmStep {
    step(action, id, &Value::Null)
}

fn check_files(service: &Service, steps: &[Step<'_>]) -> Result<(), CliError> {
    let creates = |step: &&Step<'_>| matches!(step.action, Action::Create | Action::Replace(_));
    let lacking = service.files.iter().find(|_| service.folders.len() < service.files.len());
    if let (Some(step), Some(files)) = (steps.iter().find(creates), lacking) {
        return Err(CliError::Usage {
            message: format!(
                "the new VM {:?} needs {} as it was applied, and this computer does not have that",
                step.vm, files.from
            ),
            suggestion: "blixard apply -f FILE, with the version of the file that you want".into(),
        });
    }
    Ok(())
}

impl Worker<'_> {
    /// Pulls the images of a plan that removes VMs, and asks the cluster whether all its steps are possible.
    ///
    /// # Errors
    /// A step would be refused.
    pub async fn check(&self, plan: &Plan<'_>, keeping: &Keeping) -> Result<(), CliError> {
        plan.services.iter().try_for_each(|(service, steps)| check_files(service, steps))?;
        if plan.leaving().is_empty() || plan.services.is_empty() {
            return Ok(());
        }
        let (client, project) = (&self.context.client, self.context.project.as_str());
        let mut staying = client.list_vms(project, &[format!("{APP}={}", self.wanted.name)]).await?.items;
        staying.retain(|vm| plan.removed.iter().all(|removed| removed.id != vm.id));
        let mut all: Vec<VmStep> = plan.removed.iter().map(|vm| plain(VmAction::Remove, vm.id)).collect();
        for (service, steps) in &plan.services {
            all.extend(self.steps_of(service, steps, &staying).await?);
        }
        if keeping.is_older_cluster {
            return Ok(());
        }
        let creates = all.iter().any(|step| step.action == VmAction::Create);
        match client.check_steps(project, &CheckSteps { steps: all }).await {
            // The check needs the right to create VMs, and this plan does not.
            Err(error) if error.status() == Some(403) && !creates => Ok(()),
            Err(error) => {
                note(self.context, "No VM was removed or changed, because a later step would fail.");
                Err(error.into())
            }
            Ok(()) => Ok(()),
        }
    }

    async fn steps_of(
        &self,
        service: &Service,
        steps: &[Step<'_>],
        staying: &[VmView],
    ) -> Result<Vec<VmStep>, CliError> {
        let mut waits = self.wanted.services.iter().flat_map(|other| &other.after);
        let ends = waits.any(|after| after.service == service.name && after.until == Until::Completed);
        // New VMs come first, as when the plan is carried out.
        let mut steps: Vec<&Step<'_>> = steps.iter().collect();
        steps.sort_by_key(|step| !matches!(step.action, Action::Create));
        let mut all = vec![];
        for Step { vm, action } in steps {
            match action {
                Action::Start(view) => all.push(plain(VmAction::Start, view.id)),
                Action::Change(view, patch) => {
                    let mut patch = patch.clone();
                    // This pulls the image. A refusal is ignored, because the removals may make room.
                    let _alone = self.planned(self.context.vm(&view.id.to_string()), &mut patch).await?;
                    all.extend(must_stop(&patch).then(|| plain(VmAction::Stop, view.id)));
                    all.extend([step(VmAction::Update, view.id, &patch), plain(VmAction::Start, view.id)]);
                }
                Action::Create => all.push(self.creation(service, vm, &all, staying).await?),
                Action::Replace(view) => {
                    all.push(plain(VmAction::Remove, view.id));
                    all.push(self.creation(service, vm, &all, staying).await?);
                }
            }
            if let Some(id) = all.last().map(|last| last.id).filter(|_| ends) {
                all.push(plain(VmAction::Stop, id));
            }
        }
        Ok(all)
    }

    /// The step for a new VM. `before` has the earlier steps of its service.
    async fn creation(
        &self,
        service: &Service,
        name: &str,
        before: &[VmStep],
        staying: &[VmView],
    ) -> Result<VmStep, CliError> {
        let mut request = self.request(service, name)?;
        if before.iter().any(|step| step.action == VmAction::Create) {
            return Ok(step(VmAction::Create, request.id, &json!({ "name": name })));
        }
        if staying.iter().any(|vm| vm.name != name) {
            request.spec.placement.constraints.extend(self.beside_others(service).await?);
        }
        let with_known_image = async |image: String| {
            let mut request = request.clone();
            request.spec.image = image;
            match self.context.client.explain_vm(&self.context.project, &request).await {
                Err(error) if lacks_only_the_image(&error) => Err(error),
                _ => Ok(request.spec),
            }
        };
        let spec =
            with_image(self.context, PullWhen::Missing, None, &service.spec.image, with_known_image).await?;
        let config = json!({ "name": name, "spec": spec, "attachments": request.attachments });
        Ok(step(VmAction::Create, request.id, &config))
    }
}
