//! Copies files of this computer into the new VMs of a rollout.

use std::collections::HashMap;

use blixard_api::application_spec::{FILES, FILES_AWAITED, FILES_INCOMPLETE};
use blixard_api::endpoint;
use blixard_api::rollout::StepView;
use blixard_api::update::UpdateOptions;
use blixard_manifest::local::folder::Folder;
use blixard_workflow::plan::compare::{Action, Plan};
use futures::StreamExt;
use serde_json::json;

use crate::error::{CliError, code};
use crate::remote::context::{Context, REQUESTS_AT_ONCE};
use crate::remote::folders::provide_then;

/// The action of the steps that this file carries out.
pub const COPY: &str = "copy_files";

/// The folders for each VM by its name, with their digest.
#[derive(Default)]
pub struct Folders(pub HashMap<String, (Vec<Folder>, String)>);

impl Folders {
    /// Checks that this computer has the files of all new VMs.
    pub fn check(&self, plan: &Plan<'_>) -> Result<(), CliError> {
        for (service, changes) in &plan.services {
            let Some(files) = service.files.first() else { continue };
            for change in
                changes.iter().filter(|change| matches!(change.action, Action::Create | Action::Replace(..)))
            {
                self.of(change.vm, &files.from)?;
            }
        }
        Ok(())
    }

    fn of(&self, vm: &str, what: &str) -> Result<&(Vec<Folder>, String), CliError> {
        self.0.get(vm).ok_or_else(|| CliError::Usage {
            message: format!(
                "the new VM {vm:?} needs {what} as it was applied, and this computer does not have that"
            ),
            suggestion: "blixard apply -f FILE, with the version of the file that you want".into(),
        })
    }

    /// Carries out those of the steps that copy files.
    pub async fn copy(&self, context: &Context, steps: &[StepView]) -> Result<(), CliError> {
        let vms =
            steps.iter().filter(|step| step.action == COPY).filter_map(|step| Some((step.vm?, &step.name)));
        let copies =
            futures::stream::iter(vms).map(|(id, name)| self.copy_into(context, id.to_string(), name));
        copies.buffered(REQUESTS_AT_ONCE).collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn copy_into(&self, context: &Context, id: String, name: &str) -> Result<(), CliError> {
        let (folders, digest) = self.of(name, "a folder")?;
        let vm = context.client.call(endpoint::GetVm.at((&context.project, &id))).await?;
        let state = vm.spec.labels.get(FILES).map(String::as_str);
        if state == Some(digest) {
            // An acknowledgement was lost, and the workload may have written to the files by now.
            return Ok(());
        }
        let label = async |value: &str| {
            let patch = json!({ "spec": { "labels": { FILES: value } } });
            context.client.update_vm(&context.project, &id, &patch, UpdateOptions::default()).await.map(drop)
        };
        // The next rollout replaces a VM that awaits its files, so the label changes before it has data.
        let before_start =
            async { if state == Some(FILES_AWAITED) { Ok(label(FILES_INCOMPLETE).await?) } else { Ok(()) } };
        if !provide_then(context, &vm, folders.clone(), before_start).await? {
            return Err(CliError::Vm {
                message: "interrupted while files were copied".into(),
                suggestion: "repeat the command to continue".into(),
                code: code::INTERRUPTED,
            });
        }
        Ok(label(digest).await?)
    }
}
