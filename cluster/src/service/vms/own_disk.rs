//! Protects VMs that have data on their own disks.

use std::path::Path;

use blixard_api::application_spec::DATA;
use blixard_api::attachments::Mount;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::CreateVm;
use blixard_api::{VmId, compat};
use serde_json::Value;

use crate::service::compat::Client;
use crate::service::{Api, Failure};
use crate::state::level::OWN_DISK_LEVEL;
use crate::state::{Command, State, VmChange};

/// Lets a new VM with signs of state wait for its node, unless the `body` of its request has a choice.
pub(super) fn default_node_loss(
    state: &State,
    project: &str,
    client: Client,
    body: &[u8],
    vm: &mut CreateVm,
) {
    let waits = match state.vm(vm.id) {
        // The image may have changed before a request is repeated.
        Some(known) => known.spec.placement.on_node_loss == OnNodeLoss::Wait,
        None => has_local_state(state, project, vm),
    };
    let has_choice = || {
        let body = serde_json::from_slice::<Value>(body);
        body.is_ok_and(|body| body.pointer("/spec/placement/on_node_loss").is_some())
    };
    // Version 0.1.0 leaves out a `restart` that its user has chosen.
    if waits && client != Client::V0_1 && !has_choice() {
        vm.spec.placement.on_node_loss = OnNodeLoss::Wait;
    }
}

/// Whether a VM has signs of state that no storage covers. The state itself lets VMs with local volumes wait.
fn has_local_state(state: &State, project: &str, CreateVm { spec, attachments, .. }: &CreateVm) -> bool {
    let (stored, local): (Vec<&Mount>, Vec<&Mount>) =
        attachments.mounts.iter().partition(|mount| state.storage_of_mount(project, spec, mount).is_some());
    if spec.storage.is_some() || stored.iter().any(|mount| mount.path == "/") {
        return false;
    }
    let is_covered = |path: &String| stored.iter().any(|it| Path::new("/").join(path).starts_with(&it.path));
    state.image_in(project, &spec.image).is_some_and(|image| !image.config.volumes.iter().all(is_covered))
        || compat::typed(spec).awaits_files
        || !attachments.copies.is_empty()
        || !attachments.anonymous.is_empty()
        || (!local.is_empty() && attachments.only_anonymous_volume().is_some())
        // The file of an application may have anonymous volumes that an older kernel cannot mount.
        || spec.labels.get(DATA).is_some_and(|data| data != "none")
}

impl Api {
    /// Records that the agent has given a disk to a VM. Reports show only the disks of VMs that have run.
    pub(in crate::service) async fn note_given_disk(&self, id: VmId) -> Result<(), Failure> {
        let epoch = self
            .consensus
            .replica()
            .state()
            .vm(id)
            .filter(|vm| !vm.has_volume || vm.ran_with.is_some())
            .map(|vm| vm.epoch);
        if let Some(epoch) = epoch.filter(|_| self.feature_level() >= OWN_DISK_LEVEL) {
            self.propose(None, Command::Vm { id, epoch, change: VmChange::GivenDisk }).await?;
        }
        Ok(())
    }
}
