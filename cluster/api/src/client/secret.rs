//! Calls about secrets.

use hyper::Method;

use super::transport::Call;
use super::{Client, ClientError, escape};
use crate::Page;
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
        self.mutate(Call::new(Method::PUT, secret(project, name)).bytes(value)).await
    }

    /// Lists the secrets of a project, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_secrets(&self, project: &str) -> Result<Page<SecretView>, ClientError> {
        self.list(secrets(project), vec![]).await
    }

    /// Removes a secret.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if VMs or jobs use it.
    pub async fn delete_secret(&self, project: &str, name: &str) -> Result<(), ClientError> {
        self.delete(secret(project, name)).await
    }

    /// Encrypts the secrets of all projects with a new key.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if there are no secrets, or some keep another key.
    pub async fn rotate_secret_key(&self) -> Result<RotatedKey, ClientError> {
        self.mutate(Call::new(Method::POST, "/v1/cluster:rotate-secret-key".into())).await
    }
}

fn secrets(project: &str) -> String {
    format!("/v1/projects/{}/secrets", escape(project))
}

fn secret(project: &str, name: &str) -> String {
    format!("{}/{}", secrets(project), escape(name))
}
