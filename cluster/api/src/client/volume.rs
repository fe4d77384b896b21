//! Calls about named and kept volumes. A caller who has no right to the kept volumes of the whole cluster
//! reaches those of the project instead.

use std::time::Duration;

use super::request::to;
use super::stream::ByteStream;
use super::{Client, ClientError, Upload, WAIT_SLACK};
use crate::endpoint;
use crate::volume::{
    AdoptDisk, AdoptVolume, AttachDisk, AttachVolume, CreateVolume, DiskFormat, GrowVolume, NamedVolume,
    RestoreSnapshot, VolumeList,
};
use crate::{Page, WAIT_MS_MAX};

/// Longest time until an export begins or a disk is restored: the node may copy the volume first.
const COPY_TIME: Duration = Duration::from_secs(10 * 60);

impl Client {
    /// Lists the kept volumes of all nodes, or of one node.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if there is no such node.
    pub async fn list_volumes(&self, project: &str, node: Option<&str>) -> Result<VolumeList, ClientError> {
        match self.ask(to(endpoint::ListKeptVolumes, []).query("node", node)).await {
            Err(error) if error.status() == Some(403) => {
                self.ask(to(endpoint::ListKeptDisks, [project]).query("node", node)).await
            }
            other => other,
        }
    }

    /// Deletes a kept volume.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_volume(&self, project: &str, id: &str) -> Result<(), ClientError> {
        match self.delete(to(endpoint::DeleteKeptVolume, [id])).await {
            Err(error) if error.status() == Some(403) => {
                self.delete(to(endpoint::DeleteKeptDisk, [project, id])).await
            }
            other => other,
        }
    }

    /// Attaches a kept volume to a VM.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM is not stopped or is on another node.
    pub async fn attach_volume(&self, id: &str, wanted: &AttachVolume) -> Result<(), ClientError> {
        match self.mutate(to(endpoint::AttachKeptVolume, [id]).json(wanted)?).await.map(drop) {
            Err(error) if error.status() == Some(403) => {
                let request = to(endpoint::AttachKeptDisk, [wanted.project.as_str(), id]);
                self.mutate(request.json(&AttachDisk { vm: wanted.vm.clone() })?).await.map(drop)
            }
            other => other,
        }
    }

    /// Makes a kept volume a named volume again.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it was the disk of a VM or the name is taken.
    pub async fn adopt_volume(&self, id: &str, wanted: &AdoptVolume) -> Result<NamedVolume, ClientError> {
        match self.mutate(to(endpoint::AdoptKeptVolume, [id]).json(wanted)?).await {
            Err(error) if error.status() == Some(403) => {
                let request = to(endpoint::AdoptKeptDisk, [wanted.project.as_str(), id]);
                self.mutate(request.json(&AdoptDisk { name: wanted.name.clone() })?).await
            }
            other => other,
        }
    }

    /// Creates a named volume, a clone or a snapshot. Returns before its node has made it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if the source is unknown, 409 if the name is taken, 422 if a field is
    /// invalid, 507 without capacity.
    pub async fn create_volume(
        &self,
        project: &str,
        volume: &CreateVolume,
    ) -> Result<NamedVolume, ClientError> {
        self.mutate(to(endpoint::CreateVolume, [project]).json(volume)?).await
    }

    /// Lists the named volumes of a project that have all of `labels` (`key=value`), sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if the node is older than named volumes.
    pub async fn list_named_volumes(
        &self,
        project: &str,
        labels: &[String],
    ) -> Result<Page<NamedVolume>, ClientError> {
        self.list(to(endpoint::ListVolumes, [project]).query("label", labels)).await
    }

    /// Returns one named volume.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn named_volume(&self, project: &str, name: &str) -> Result<NamedVolume, ClientError> {
        self.ask(to(endpoint::GetVolume, [project, name])).await
    }

    /// Returns a named volume once its node has created it, or has a problem with that.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 408 if it takes longer than `time`.
    pub async fn wait_volume(
        &self,
        project: &str,
        name: &str,
        time: Duration,
    ) -> Result<NamedVolume, ClientError> {
        let ms = u64::try_from(time.as_millis()).unwrap_or(WAIT_MS_MAX).min(WAIT_MS_MAX);
        let request = to(endpoint::GetVolume, [project, name]).query("wait", ["exists"]);
        self.ask(request.query("timeout_ms", [ms]).within(Duration::from_millis(ms) + WAIT_SLACK)).await
    }

    /// Deletes a named volume with all data on it, and with `snapshots` also its snapshots.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if a VM uses it.
    pub async fn delete_named_volume(
        &self,
        project: &str,
        name: &str,
        snapshots: bool,
    ) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteVolume, [project, name]).flag("snapshots", snapshots)).await
    }

    /// Grows a named volume. A VM that mounts it has the room after its next start.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it would shrink, 507 without capacity.
    pub async fn grow_volume(
        &self,
        project: &str,
        name: &str,
        size_mib: u64,
    ) -> Result<NamedVolume, ClientError> {
        self.mutate(to(endpoint::GrowVolume, [project, name]).json(&GrowVolume { size_mib })?).await
    }

    /// Returns the content of a named volume or snapshot: a raw disk.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it has no content yet.
    pub async fn export_volume(&self, project: &str, name: &str) -> Result<ByteStream, ClientError> {
        self.download(to(endpoint::ExportVolume, [project, name]).repeatable().within(COPY_TIME).slow()?)
            .await
    }

    /// Like [`Self::export_volume`], in this format.
    ///
    /// # Errors
    /// See [`Self::export_volume`]; 422 from an older node.
    pub async fn export_volume_as(
        &self,
        project: &str,
        name: &str,
        format: DiskFormat,
    ) -> Result<ByteStream, ClientError> {
        let request = to(endpoint::ExportVolume, [project, name]).query("format", [format.word()]);
        self.download(request.repeatable().within(COPY_TIME).slow()?).await
    }

    /// Returns the disk of a stopped VM.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM is not stopped.
    pub async fn export_vm_disk(
        &self,
        project: &str,
        name: &str,
        format: DiskFormat,
    ) -> Result<ByteStream, ClientError> {
        let request = to(endpoint::ExportVmDisk, [project, name]).query("format", [format.word()]);
        self.download(request.repeatable().within(COPY_TIME).slow()?).await
    }

    /// Fills a named volume that was created for an import. `disk` is a raw or sparse disk with an ext4 file
    /// system, at most as large as the volume.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the volume has content, 413 if the disk is larger.
    pub async fn import_volume(
        &self,
        project: &str,
        name: &str,
        disk: Upload,
    ) -> Result<NamedVolume, ClientError> {
        self.ask(to(endpoint::ImportVolume, [project, name]).upload(disk)).await
    }

    /// Puts a copy of a snapshot in the place of the disk of a stopped VM. Its previous disk becomes a
    /// kept volume.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM is not stopped or is on another node.
    pub async fn restore_snapshot(
        &self,
        project: &str,
        name: &str,
        body: &RestoreSnapshot,
    ) -> Result<(), ClientError> {
        let request = to(endpoint::RestoreSnapshot, [project, name]).json(body)?;
        self.send(&mut request.within(COPY_TIME).slow()?.call).await.map(drop)
    }
}
