//! Adapts calls to the command lines of earlier releases. [`blixard_api::compat`] knows their fields.

use blixard_api::application::{APP_LABEL, DISK_OF_LABEL, FOLDER_LABEL, SHARES_LABEL};
use blixard_api::application_spec::DATA_APART;
use blixard_api::compat;
use blixard_api::job::CreateJob;
use blixard_api::vm::{VmSpec, VmView};
use serde::Serialize;
use serde_json::{Value, json};

use super::{Context, Failure, Input, Reply};
use crate::state::{State, VmRecord, VolumeRecord};

/// The program that makes a call, as far as replies depend on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Client {
    /// Any program that needs no adapted replies.
    #[default]
    Current,
    /// The command line of version 0.1.0.
    V0_1,
}

impl Client {
    /// Recognises a client by its header `User-Agent`.
    pub fn of(user_agent: Option<&str>) -> Self {
        if user_agent == Some("blixard/0.1.0") { Self::V0_1 } else { Self::Current }
    }

    /// A VM as this client gets it in a list.
    pub(super) fn listed(self, mut vm: VmView) -> VmView {
        if self == Self::V0_1 {
            // Its `apply` would remove a label that is not in the file, and thereby start finished VMs again.
            vm.spec.labels.remove(blixard_api::application::COMPOSE_LABEL);
            vm.spec.labels.remove(blixard_api::application_spec::DATA);
        }
        vm
    }

    /// The JSON of a reply or an event, if this client needs another one than others.
    pub(super) fn json(self, value: &impl Serialize) -> Option<String> {
        if self == Self::Current {
            return None;
        }
        let mut value = serde_json::to_value(value).ok()?;
        compat::hide_newer_fields(&mut value);
        Some(value.to_string())
    }

    /// Refuses the patch with which `compose up` of 0.1.0 would take the volumes for its data from a VM.
    pub(super) fn check_patch(self, vm: &VmRecord, patch: &Value) -> Result<(), Failure> {
        // Only `apply` removes the labels that a file lacks.
        let applies = patch.pointer(&format!("/spec/labels/{DATA_APART}")).is_some_and(Value::is_null);
        if self == Self::V0_1 && applies && vm.attachments.mounts.iter().any(|mount| mount.create_subpath) {
            let text =
                format!("the VM {:?} has its data on volumes that blixard 0.1.0 would take away", vm.name);
            return Err(Failure::conflict(text).suggest("upgrade the command line"));
        }
        Ok(())
    }

    /// Refuses the VM with which `compose up` of 0.1.0 would begin without the data of its application.
    pub(super) fn check_new(
        self,
        state: &State,
        project: &str,
        name: &str,
        spec: &VmSpec,
    ) -> Result<(), Failure> {
        let Some(app) = spec.labels.get(APP_LABEL).filter(|_| self == Self::V0_1) else { return Ok(()) };
        for owner in [app.as_str(), name] {
            let prefix = format!("{owner}.");
            let later = state.volumes_of(project, Some(prefix.as_str()));
            let mut own = later.take_while(|volume| volume.name.starts_with(&prefix));
            if let Some(volume) = own.find(|volume| leads_to_data(volume)) {
                let text = format!(
                    "the VM {name:?} would lack its data, because blixard 0.1.0 ignores the volume {}",
                    volume.name
                );
                return Err(Failure::conflict(text).suggest("upgrade the command line"));
            }
        }
        Ok(())
    }

    /// Name, specification and attachments of a VM with `spec` after a merge patch from this client.
    pub(super) fn merged(self, vm: &VmRecord, spec: VmSpec, patch: &Value) -> Value {
        let spec = if self == Self::V0_1 { spec } else { compat::patch_base(&spec, patch) };
        let before = json!({ "name": vm.name, "spec": spec, "attachments": vm.shown_attachments() });
        let mut wanted = before.clone();
        blixard_api::update::merge(&mut wanted, patch.clone());
        if self == Self::V0_1 {
            compat::keep_newer_fields(&before, &mut wanted);
        }
        wanted
    }
}

/// Whether later command lines find the data of a folder through this volume.
fn leads_to_data(volume: &VolumeRecord) -> bool {
    let has = |label: &str| volume.labels.contains_key(label);
    // A volume that was created with its VM lacks the label. No volume of a file of 0.1.0 grows.
    let is_folder = has(FOLDER_LABEL)
        || (volume.grows && matches!(volume.name.split('.').nth(1), Some("dir" | "home" | "root")));
    has(SHARES_LABEL) || has(DISK_OF_LABEL) || (is_folder && volume.node.is_some() && !volume.snapshot)
}

impl Context {
    /// A reply as the caller can read it.
    pub(crate) fn adapted<T: Serialize>(&self, reply: Reply<T>) -> Reply<T> {
        Reply { json: self.conditions.client.json(&reply.value).or(reply.json), ..reply }
    }

    /// Adds the fields that the caller cannot see to a request that replaces a job.
    pub(super) async fn whole_job(&self, body: Input<CreateJob>) -> Result<Input<CreateJob>, Failure> {
        if self.conditions.client == Client::Current {
            return Ok(body);
        }
        self.api.catch_up().await?;
        let job = self.api.consensus.replica().state().job_named(&self.project, &self.name).cloned();
        let (Some(job), Ok(mut wanted)) = (job, serde_json::from_slice::<Value>(body.bytes())) else {
            return Ok(body);
        };
        compat::keep_newer_fields(&json!(job), &mut wanted);
        Ok(Input::from_json(wanted.to_string().into_bytes()))
    }
}
