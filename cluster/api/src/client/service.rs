//! Calls about services.

use super::request::to;
use super::{Client, ClientError};
use crate::service::{CreateService, ServiceView, UpdateService};
use crate::{Page, endpoint};

impl Client {
    /// Creates a service.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if its name or a port is taken, 422 if a field is invalid.
    pub async fn create_service(
        &self,
        project: &str,
        service: &CreateService,
    ) -> Result<ServiceView, ClientError> {
        self.mutate(to(endpoint::CreateService, [project]).json(service)?).await
    }

    /// Changes a service.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if a port is taken, 422 if a field is invalid.
    pub async fn update_service(
        &self,
        project: &str,
        name: &str,
        update: &UpdateService,
    ) -> Result<ServiceView, ClientError> {
        self.mutate(to(endpoint::UpdateService, [project, name]).json(update)?).await
    }

    /// Lists the services of a project that have these labels (`KEY=VALUE`), sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_services(
        &self,
        project: &str,
        labels: &[String],
    ) -> Result<Page<ServiceView>, ClientError> {
        self.list(to(endpoint::ListServices, [project]).query("label", labels)).await
    }

    /// Returns one service.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn service(&self, project: &str, name: &str) -> Result<ServiceView, ClientError> {
        self.ask(to(endpoint::GetService, [project, name])).await
    }

    /// Removes a service. Its VMs stay.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_service(&self, project: &str, name: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteService, [project, name])).await
    }
}
