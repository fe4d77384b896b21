//! Puts the successor of a VM on trial, and brings the earlier VM back with its disk if the trial fails.

use std::net::IpAddr;

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::DATA;
use blixard_api::removal::KeepDisk;
use blixard_api::rollout::progress::{Disposal, Predecessor, Progress, Trial};
use blixard_api::storage::{LOCAL, disk_name};
use blixard_api::update::{RunningConfig, UpdateOptions, merge};
use blixard_api::vm::{CreateVm, Desired, VmView};
use blixard_api::volume::{AttachVolume, RestoreSnapshot, VolumeView};
use blixard_api::{VmId, client, endpoint};
use serde_json::{Value, json};

use super::Runner;
use super::lists::Lists;
use crate::error::{Error, unless};
use crate::exit::ended;
use crate::plan::disks::is_root_layer;
use crate::plan::links::on_node;
use crate::plan::reverse::{config, reverse};

impl Runner<'_> {
    /// The trial for the VM that will replace `old`.
    pub(super) async fn successor_trial(&self, old: VmId, progress: &Progress) -> Result<Trial, Error> {
        let Some(view) =
            unless(404, self.client.call(endpoint::GetVm.at((self.project, &old.to_string()))).await)?
        else {
            return Ok(Trial::default());
        };
        if !self.template(&view.name)?.service.fresh_root {
            return Ok(Trial::default());
        }
        // A VM that is on trial itself is nothing to go back to.
        let earlier = progress.trials.get(&old).cloned().unwrap_or_default();
        let address = view.addresses.iter().copied().find(IpAddr::is_ipv4);
        Ok(Trial {
            before: earlier.before.or_else(|| Some(config(&view))),
            predecessor: earlier.predecessor.or(Some(Predecessor { id: old, name: view.name, address })),
            ..Trial::default()
        })
    }

    /// Lets a VM run with the name, the configuration and the disk of `old`. If possible that is the VM that
    /// has failed, so that its log stays. `image` refers to the image of `before`.
    pub(super) async fn bring_back(
        &self,
        old: &Predecessor,
        before: &RunningConfig,
        image: &str,
        starts: bool,
    ) -> Result<(), Error> {
        let Self { client, project, .. } = *self;
        let is_own = |view: &VmView| view.spec.labels.get(APP_LABEL) == Some(&self.order.application.name);
        let mut present =
            unless(404, client.call(endpoint::GetVm.at((project, &old.name))).await)?.filter(is_own);
        if let Some(gone) = present.take_if(|view| view.desired == Desired::Gone) {
            self.await_removal(self.vm(&gone.id.to_string()), &old.name).await?;
        }
        let id = match present {
            Some(view) if view.id == old.id => old.id.to_string(),
            other => self.restore(other, old, before, image).await?,
        };
        if starts {
            client.call(endpoint::StartVm.at((project, &id))).await?;
        }
        Ok(())
    }

    /// Returns the id of the stopped VM that has taken the place of `old`.
    async fn restore(
        &self,
        mut successor: Option<VmView>,
        old: &Predecessor,
        before: &RunningConfig,
        image: &str,
    ) -> Result<String, Error> {
        let Self { client, project, .. } = *self;
        let kept = client.list_volumes(project, None).await;
        // Only copies of files make the old root layer necessary.
        let needs_disk = before.spec.awaits_files || !before.attachments.copies.is_empty();
        let kept = if needs_disk { kept? } else { unless(403, kept)?.unwrap_or_default() };
        // An earlier attempt may have attached it.
        let disk = kept.items.into_iter().filter(|disk| disk.vm == old.id).max_by_key(|disk| disk.kept_at_ms);
        // A disk that is or was on a storage stays as a volume. A kept disk is then from before its move.
        let volume = unless(404, client.call(endpoint::GetVolume.at((project, &disk_name(old.id)))).await);
        let volume = if needs_disk { volume? } else { unless(403, volume)?.flatten() };
        let disk = disk.filter(|_| volume.is_none() && before.spec.storage.is_none());
        let local = volume.as_ref().filter(|volume| volume.storage.is_none());
        let node = disk.as_ref().map(|disk| disk.node.as_str()).or_else(|| local?.node.as_deref());
        let is_unfit = |view: &mut VmView| {
            let is_larger = |disk: &VolumeView| view.spec.disk_mib > disk.size_bytes >> 20;
            view.spec.storage != before.spec.storage
                || node.is_some_and(|node| view.node.as_deref() != Some(node))
                || disk.as_ref().is_some_and(|disk| view.disk_is_volume || is_larger(disk))
        };
        if let Some(view) = successor.take_if(is_unfit) {
            self.remove(self.vm(&view.id.to_string()), Disposal::Keep(KeepDisk::Fallback), false).await?;
        }
        let view = match successor {
            Some(view) => view,
            None => self.create_again(old, before, image, node).await?,
        };
        let id = view.id.to_string();
        if view.desired != Desired::Stopped || !ended(&view) {
            self.stop(self.vm(&id), &view).await?;
        }
        // The exchange leaves the successor's own root layer, or the volume of which it has got a copy.
        let leftover = match (&volume, &disk) {
            (Some(_), _) => is_root_layer(&before.spec).then_some(old.id),
            (None, Some(_)) => is_root_layer(&view.spec).then_some(view.id),
            (None, None) => None,
        };
        let given = match (volume, disk) {
            (Some(volume), _) => {
                let request = RestoreSnapshot { vm: id.clone(), disk_only: true };
                client.restore_snapshot(project, &volume.name, &request).await
            }
            (None, Some(disk)) => {
                let request = AttachVolume { vm: id.clone(), project: project.to_owned() };
                client.attach_volume(&disk.id.to_string(), &request).await
            }
            (None, None) => Ok(()),
        };
        let leftover = match given {
            Err(error) if !needs_disk && matches!(error.status(), Some(403 | 507)) => None,
            given => given.map(|()| leftover)?,
        };
        let patch = back_to(before, &config(&client.call(endpoint::GetVm.at((project, &id))).await?), image);
        client.update_vm(project, &id, &patch, UpdateOptions::default()).await?;
        if let Some(vm) = leftover {
            self.discard_disk(vm, &Lists::new(self)).await;
        }
        Ok(id)
    }

    async fn create_again(
        &self,
        old: &Predecessor,
        before: &RunningConfig,
        image: &str,
        node: Option<&str>,
    ) -> Result<VmView, Error> {
        let RunningConfig { mut spec, mut attachments, .. } = before.clone();
        image.clone_into(&mut spec.image);
        // Without this it would get the default of the project.
        spec.storage = spec.storage.or_else(|| Some(LOCAL.into()));
        spec.placement.constraints.extend(node.map(on_node));
        attachments.address = attachments.address.or(old.address);
        let id = VmId::from_parts(client::now_ms(), client::random()?);
        let request = CreateVm { id, name: Some(old.name.clone()), spec, attachments, chose_node_loss: true };
        Ok(self.client.create_stopped_vm(self.project, &request).await?)
    }
}

/// The merge patch that gives a VM the configuration of its predecessor.
fn back_to(before: &RunningConfig, now: &RunningConfig, image: &str) -> Value {
    let mut before = before.clone();
    before.spec.disk_mib = before.spec.disk_mib.max(now.spec.disk_mib);
    if before.spec.network == now.spec.network {
        before.attachments.address = before.attachments.address.or(now.attachments.address);
    }
    let mut patch = reverse(&before, now, now, image);
    // This label describes the disk, so it comes back too.
    if let Some(labels) = patch.pointer_mut("/spec/labels").and_then(Value::as_object_mut) {
        labels.insert(DATA.into(), json!(before.spec.labels.get(DATA)));
    }
    // So do the files that were copied to it.
    if before.attachments.copies != now.attachments.copies {
        merge(&mut patch, json!({ "attachments": { "copies": before.attachments.copies } }));
    }
    patch
}
