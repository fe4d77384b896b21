//! Stops and removes VMs.

use std::time::Duration;

use blixard_api::VolumeId;
use blixard_api::removal::KeepDisk;
use blixard_api::rollout::progress::Disposal;
use blixard_api::vm::{Desired, StopVm, VmView};
use blixard_api::volume::{CreateVolume, VolumeSource};

use super::Runner;
use crate::error::{Error, Kind, unless};
use crate::exit::ended;
use crate::plan::disks::is_root_layer;
use crate::snapshot::{PARTS_LABEL, written_volumes};
use crate::wait::{DONE_TIME, VmRef, wait_for_volume};

impl Runner<'_> {
    /// `is_awaited` says whether a trial can go back to this VM.
    pub(super) async fn remove(&self, vm: VmRef<'_>, disk: Disposal, is_awaited: bool) -> Result<(), Error> {
        let view = unless(404, vm.client.vm(vm.project, vm.name).await)?;
        if let Some(view) = view.filter(|view| view.desired != Desired::Gone) {
            // Let the workload end cleanly, as `docker compose down` does. It must not restart after a
            // snapshot.
            if matches!(disk, Disposal::Snapshot(_)) || !ended(&view) {
                match self.stop(vm, &view).await {
                    // Another user has removed it.
                    Err(Error::Client(error)) if error.status() == Some(404) => return Ok(()),
                    other => other?,
                }
            }
            if let Disposal::Snapshot(id) = disk {
                self.save_disk(&view, id).await?;
            }
            let removed = match disk {
                Disposal::Keep(KeepDisk::Expires) if !is_awaited && is_root_layer(&view.spec) => {
                    vm.client.delete_vm_and_disk(vm.project, vm.name, true).await
                }
                Disposal::Keep(keep) => vm.client.delete_vm_keeping_disk(vm.project, vm.name, keep).await,
                Disposal::Delete | Disposal::Snapshot(_) => {
                    vm.client.delete_vm_and_disk(vm.project, vm.name, true).await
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
        let grace_ms = self.grace_ms(view);
        vm.client.stop_vm(vm.project, vm.name, StopVm { grace_ms: Some(grace_ms) }).await?;
        vm.wait(&["stopped", "failed"], Some(DONE_TIME + Duration::from_millis(grace_ms))).await.map(drop)
    }

    /// Saves the disk of a VM as a snapshot. `vm` shows the VM before it was stopped for this.
    ///
    /// # Errors
    /// The snapshot is refused or fails. The VM then runs again if it ran before.
    async fn save_disk(&self, vm: &VmView, id: VolumeId) -> Result<(), Error> {
        let (client, project, name) = (self.client, self.project, &vm.name);
        let source = VolumeSource::Vm(vm.id.to_string());
        let mut request = CreateVolume::snapshot(id, source, Some(format!("removed-{id}")));
        // The volumes outlive the VM.
        let has_volumes = !written_volumes(&vm.attachments).is_empty();
        request.labels.extend(has_volumes.then(|| (PARTS_LABEL.to_owned(), String::new())));
        let saved = match client.create_volume(project, &request).await {
            // Released nodes have no error code for a VM that has never had a disk.
            Err(error)
                if error.refusal().is_some_and(|why| why.error.message.ends_with("has no data yet")) =>
            {
                // They give the same answer while a VM leaves its node, where it may have a disk.
                if client.vm(project, &vm.id.to_string()).await?.node.is_some() {
                    return Ok(());
                }
                Err(Error::State {
                    message: format!("the disk of {name} cannot be saved while the VM has no node"),
                    suggestion: format!(
                        "try again later, or delete VM and disk: blixard rm -f -p {project} {name}"
                    ),
                    kind: Kind::Conflict,
                })
            }
            Err(error) => Err(error.into()),
            Ok(_) => wait_for_volume(client, project, &id.to_string()).await,
        };
        if saved.is_err() {
            let other_way = "After blixard cluster raise-level, it needs no snapshot.";
            (self.note)(&format!("{name} was not removed: its disk could not be saved. {other_way}"));
            if !ended(vm) {
                client.start_vm(project, &vm.id.to_string()).await?;
            }
        }
        let snapshot = saved?.name;
        let only = if has_volumes { " --disk-only" } else { "" };
        let restore = format!("blixard restore --stop{only} -p {project} {name} {snapshot}");
        (self.note)(&format!("The old disk of {name} is kept as a snapshot. A new VM gets an empty disk."));
        (self.note)(&format!("  Get the data back, once the VM exists again: {restore}"));
        (self.note)(&format!("  Delete it: blixard snapshot rm -p {project} {snapshot}"));
        Ok(())
    }
}
