//! Calls about secrets.

use super::request::to;
use super::{Client, ClientError};
use crate::Page;
use crate::endpoint;
use crate::secret::{RotatedKey, SecretView};

impl Client {
    /// Creates a secret, or gives it another value.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if the name is invalid, or the value is empty or too long.
    pub async fn set_secret(
        &self,
        project: &str,
        name: &str,
        value: Vec<u8>,
    ) -> Result<SecretView, ClientError> {
        self.mutate(to(endpoint::PutSecret, [project, name]).bytes(value)).await
    }

    /// Lists the secrets of a project, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_secrets(&self, project: &str) -> Result<Page<SecretView>, ClientError> {
        self.list(to(endpoint::ListSecrets, [project])).await
    }

    /// Removes a secret.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if VMs or jobs use it.
    pub async fn delete_secret(&self, project: &str, name: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteSecret, [project, name])).await
    }

    /// Encrypts the secrets of all projects with a new key.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if there are no secrets, or some keep another key.
    pub async fn rotate_secret_key(&self) -> Result<RotatedKey, ClientError> {
        self.mutate(to(endpoint::RotateSecretKey, [])).await
    }
}
