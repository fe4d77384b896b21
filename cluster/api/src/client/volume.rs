//! Calls about named and kept volumes. A caller who has no right to the kept volumes of the whole cluster
//! reaches those of the project instead.

use std::time::Duration;

use super::stream::ByteStream;
use super::{Client, ClientError, Upload, WAIT_SLACK};
use crate::WAIT_MS_MAX;
use crate::volume::{
    AdoptDisk, AdoptVolume, AttachDisk, AttachVolume, DiskFormat, GrowVolume, NamedVolume, RestoreSnapshot,
    VolumeList,
};
use crate::{ProjectStr, endpoint};

/// Longest time until an export begins or a disk is restored: the node may copy the volume first.
const COPY_TIME: Duration = Duration::from_secs(10 * 60);

impl Client {
    /// Lists the kept volumes of all nodes, or of one node.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if there is no such node.
    pub async fn list_volumes(
        &self,
        project: &ProjectStr,
        node: Option<&str>,
    ) -> Result<VolumeList, ClientError> {
        match self.call(endpoint::ListKeptVolumes.at([]).query("node", node)).await {
            Err(error) if error.status() == Some(403) => {
                self.call(endpoint::ListKeptDisks.at([project]).query("node", node)).await
            }
            other => other,
        }
    }

    /// Deletes a kept volume.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_volume(&self, project: &ProjectStr, id: &str) -> Result<(), ClientError> {
        match self.call(endpoint::DeleteKeptVolume.at([id])).await {
            Err(error) if error.status() == Some(403) => {
                self.call(endpoint::DeleteKeptDisk.at((project, id))).await
            }
            other => other,
        }
    }

    /// Attaches a kept volume to a VM.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM is not stopped or is on another node.
    pub async fn attach_volume(&self, id: &str, wanted: &AttachVolume) -> Result<(), ClientError> {
        match self.call(endpoint::AttachKeptVolume.at([id]).json(wanted)).await {
            Err(error) if error.status() == Some(403) => {
                let request = endpoint::AttachKeptDisk.at((&wanted.project, id));
                self.call(request.json(&AttachDisk { vm: wanted.vm.clone() })).await
            }
            other => other,
        }
    }

    /// Makes a kept volume a named volume again.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it was the disk of a VM or the name is taken.
    pub async fn adopt_volume(&self, id: &str, wanted: &AdoptVolume) -> Result<NamedVolume, ClientError> {
        match self.call(endpoint::AdoptKeptVolume.at([id]).json(wanted)).await {
            Err(error) if error.status() == Some(403) => {
                let request = endpoint::AdoptKeptDisk.at((&wanted.project, id));
                self.call(request.json(&AdoptDisk { name: wanted.name.clone() })).await
            }
            other => other,
        }
    }

    /// Returns a named volume once its node has created it, or has a problem with that.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 408 if it takes longer than `time`.
    pub async fn wait_volume(
        &self,
        project: &ProjectStr,
        name: &str,
        time: Duration,
    ) -> Result<NamedVolume, ClientError> {
        let ms = u64::try_from(time.as_millis()).unwrap_or(WAIT_MS_MAX).min(WAIT_MS_MAX);
        let request = endpoint::GetVolume.at((project, name)).query("wait", ["exists"]);
        self.call(request.query("timeout_ms", [ms]).within(Duration::from_millis(ms) + WAIT_SLACK)).await
    }

    /// Grows a named volume. A VM that mounts it has the room after its next start.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it would shrink, 507 without capacity.
    pub async fn grow_volume(
        &self,
        project: &ProjectStr,
        name: &str,
        size_mib: u64,
    ) -> Result<NamedVolume, ClientError> {
        self.call(endpoint::GrowVolume.at((project, name)).json(&GrowVolume { size_mib })).await
    }

    /// Sets the bound of a volume's standby copy; 0 for none.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the volume cannot have a copy, 507 if the quota has no room for it.
    pub async fn set_volume_standby(
        &self,
        project: &ProjectStr,
        name: &str,
        standby_ms: u64,
    ) -> Result<NamedVolume, ClientError> {
        let body = crate::standby::SetStandby { standby_ms };
        self.call(endpoint::SetVolumeStandby.at((project, name)).json(&body)).await
    }

    /// Returns the content of a named volume or snapshot: a raw disk.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it has no content yet.
    pub async fn export_volume(&self, project: &ProjectStr, name: &str) -> Result<ByteStream, ClientError> {
        self.download(endpoint::ExportVolume.at((project, name)).within(COPY_TIME)).await
    }

    /// Like [`Self::export_volume`], in this format.
    ///
    /// # Errors
    /// See [`Self::export_volume`].
    pub async fn export_volume_as(
        &self,
        project: &ProjectStr,
        name: &str,
        format: DiskFormat,
    ) -> Result<ByteStream, ClientError> {
        let request = endpoint::ExportVolume.at((project, name)).query("format", [format.word()]);
        self.download(request.within(COPY_TIME)).await
    }

    /// Returns the disk of a stopped VM.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM is not stopped.
    pub async fn export_vm_disk(
        &self,
        project: &ProjectStr,
        name: &str,
        format: DiskFormat,
    ) -> Result<ByteStream, ClientError> {
        let request = endpoint::ExportVmDisk.at((project, name)).query("format", [format.word()]);
        self.download(request.within(COPY_TIME)).await
    }

    /// Fills a named volume that was created for an import. `disk` is a raw or sparse disk with an ext4 file
    /// system, at most as large as the volume.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the volume has content, 413 if the disk is larger.
    pub async fn import_volume(
        &self,
        project: &ProjectStr,
        name: &str,
        disk: Upload,
    ) -> Result<NamedVolume, ClientError> {
        self.upload(endpoint::ImportVolume.at((project, name)), disk).await
    }

    /// Puts a copy of a snapshot in the place of the disk of a stopped VM. Its previous disk becomes a
    /// kept volume.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM is not stopped or is on another node.
    pub async fn restore_snapshot(
        &self,
        project: &ProjectStr,
        name: &str,
        body: &RestoreSnapshot,
    ) -> Result<(), ClientError> {
        let request = endpoint::RestoreSnapshot.at((project, name)).json(body);
        self.call(request.within(COPY_TIME)).await
    }
}
