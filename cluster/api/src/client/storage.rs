//! Calls about default storages.

use super::{Client, ClientError};
use crate::storage::{DefaultStorage, StorageDefaults};
use crate::{ProjectStr, endpoint};

impl Client {
    /// Returns the default storage of a project, or without one that of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn default_storage(
        &self,
        project: Option<&ProjectStr>,
    ) -> Result<StorageDefaults, ClientError> {
        match project {
            Some(project) => self.call(endpoint::GetDefaultStorage.at([project])).await,
            None => self.call(endpoint::GetClusterDefaultStorage.at([])).await,
        }
    }

    /// Sets or removes the default storage of a project, or without one that of the cluster.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if there is no such storage.
    pub async fn set_default_storage(
        &self,
        project: Option<&ProjectStr>,
        storage: Option<String>,
    ) -> Result<StorageDefaults, ClientError> {
        let body = DefaultStorage { storage };
        match project {
            Some(project) => self.call(endpoint::PutDefaultStorage.at([project]).json(&body)).await,
            None => self.call(endpoint::PutClusterDefaultStorage.at([]).json(&body)).await,
        }
    }
}
