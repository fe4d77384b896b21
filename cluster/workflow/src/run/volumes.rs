//! Creates the volumes of an application, and takes anonymous volumes away without deleting their data.

use blixard_api::VolumeId;
use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_api::rollout::StepResult;
use blixard_api::volume::CreateVolume;

use super::Runner;
use crate::error::unless;
use crate::plan::storages;

impl Runner<'_> {
    pub(super) async fn create_volume(&self, id: VolumeId, name: &str) -> Result<StepResult, ClientError> {
        let wanted = &self.order.application;
        let Some(volume) = wanted.volumes.iter().find(|volume| volume.name == name) else {
            return Ok(StepResult::Skipped);
        };
        let request =
            CreateVolume { storage: storages::of_new(wanted, volume), ..volume.request(id, &wanted.name) };
        let created = match self.client.call(endpoint::CreateVolume.at([self.project]).json(&request)).await {
            // A folder needs no such right: its first VM then creates the volume, without the labels.
            Err(error) if error.status() == Some(403) && volume.folder && !volume.shared => {
                return Ok(StepResult::Skipped);
            }
            created => created?,
        };
        // A file has no size for a folder but that of the disk. A size in the request would end its growth.
        let users =
            wanted.services.iter().filter(|it| it.attachments.mounts.iter().any(|it| it.volume == name));
        let largest = users.map(|service| service.spec.disk_mib).max();
        if let Some(size) = largest.filter(|size| volume.folder && *size > created.size_mib) {
            unless(403, self.client.grow_volume(self.project, name, size).await)?;
        }
        Ok(StepResult::Done)
    }

    /// Puts an empty volume with this id in the place of one that exists. The old one becomes a kept disk,
    /// or a snapshot if it is on a storage.
    pub(super) async fn renew_volume(&self, id: VolumeId, name: &str) -> Result<(), ClientError> {
        if let Some(old) = unless(404, self.client.call(endpoint::GetVolume.at((self.project, name))).await)?
        {
            let request = CreateVolume { replace: true, shared: old.shared, ..CreateVolume::new(id, name) };
            self.client.call(endpoint::CreateVolume.at([self.project]).json(&request)).await?;
        }
        Ok(())
    }

    /// Turns a volume into a kept disk. A refusal leaves it as it is, which loses nothing.
    pub(super) async fn keep_volume(&self, id: VolumeId, name: &str) -> Result<StepResult, ClientError> {
        let kept = async {
            if !self.client.call(endpoint::GetVolume.at((self.project, name))).await?.used_by.is_empty() {
                return Ok(StepResult::InUse);
            }
            self.renew_volume(id, name).await?;
            self.client.call(endpoint::DeleteVolume.at((self.project, &id.to_string())).unread()).await?;
            Ok::<_, ClientError>(StepResult::Done)
        };
        match kept.await {
            Err(error) if error.status() == Some(404) => Ok(StepResult::Skipped),
            Err(error) if matches!(error.status(), Some(403 | 409 | 507)) => Ok(StepResult::InUse),
            other => other,
        }
    }
}
