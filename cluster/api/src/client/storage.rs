//! Calls about storages, and moves between them.

use super::request::to;
use super::{Client, ClientError};
use crate::storage::{DefaultStorage, MoveVolume, PutStorage, StorageDefaults, StorageView};
use crate::vm::VmView;
use crate::volume::NamedVolume;
use crate::{Page, endpoint};

impl Client {
    /// Lists the storages, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 from an older node.
    pub async fn list_storages(&self) -> Result<Page<StorageView>, ClientError> {
        self.list(to(endpoint::ListStorages, [])).await
    }

    /// Returns one storage.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn storage(&self, name: &str) -> Result<StorageView, ClientError> {
        self.ask(to(endpoint::GetStorage, [name])).await
    }

    /// Adds a storage, and returns it when the nodes have checked it.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if no node can use it, or the name has another pool.
    pub async fn put_storage(&self, name: &str, storage: &PutStorage) -> Result<StorageView, ClientError> {
        self.mutate(to(endpoint::PutStorage, [name]).json(storage)?).await
    }

    /// Forgets a storage. With `force`, the images of removed volumes may stay in its pool.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it has volumes or is a default.
    pub async fn delete_storage(&self, name: &str, force: bool) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteStorage, [name]).flag("force", force)).await
    }

    /// Returns the default storage of a project, or without one that of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 from an older node.
    pub async fn default_storage(&self, project: Option<&str>) -> Result<StorageDefaults, ClientError> {
        match project {
            Some(project) => self.ask(to(endpoint::GetDefaultStorage, [project])).await,
            None => self.ask(to(endpoint::GetClusterDefaultStorage, [])).await,
        }
    }

    /// Sets or removes the default storage of a project, or without one that of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if there is no such storage.
    pub async fn set_default_storage(
        &self,
        project: Option<&str>,
        storage: Option<String>,
    ) -> Result<StorageDefaults, ClientError> {
        let body = DefaultStorage { storage };
        match project {
            Some(project) => self.mutate(to(endpoint::PutDefaultStorage, [project]).json(&body)?).await,
            None => self.mutate(to(endpoint::PutClusterDefaultStorage, []).json(&body)?).await,
        }
    }

    /// Begins to move a named volume to another storage.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if a VM uses it, 507 without capacity.
    pub async fn move_volume(
        &self,
        project: &str,
        name: &str,
        wanted: &MoveVolume,
    ) -> Result<NamedVolume, ClientError> {
        self.mutate(to(endpoint::MoveVolume, [project, name]).json(wanted)?).await
    }

    /// Ends the move of a named volume.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it is not being moved.
    pub async fn cancel_volume_move(&self, project: &str, name: &str) -> Result<NamedVolume, ClientError> {
        self.mutate(to(endpoint::CancelVolumeMove, [project, name])).await
    }

    /// Begins to move the disk of a VM to another storage.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the VM is not stopped, 507 without capacity.
    pub async fn move_vm_disk(
        &self,
        project: &str,
        name: &str,
        wanted: &MoveVolume,
    ) -> Result<VmView, ClientError> {
        self.mutate(to(endpoint::MoveVmDisk, [project, name]).json(wanted)?).await
    }

    /// Ends the move of a VM's disk.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it is not being moved.
    pub async fn cancel_vm_disk_move(&self, project: &str, name: &str) -> Result<VmView, ClientError> {
        self.mutate(to(endpoint::CancelVmDiskMove, [project, name])).await
    }
}
