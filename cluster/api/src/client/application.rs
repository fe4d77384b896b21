//! Calls about applications.

use super::request::to;
use super::{Client, ClientError};
use crate::application::{Application, KeepRevision};
use crate::endpoint;

impl Client {
    /// Returns what was applied of an application. There are no revisions if it is not known.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if the name is not possible.
    pub async fn application(&self, project: &str, name: &str) -> Result<Application, ClientError> {
        self.ask(to(endpoint::GetApplication, [project, name])).await
    }

    /// Adds a revision to an application.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if the content is too long, 507 if all projects together have too much.
    pub async fn keep_revision(
        &self,
        project: &str,
        name: &str,
        revision: &KeepRevision,
    ) -> Result<(), ClientError> {
        self.mutate(to(endpoint::PutApplication, [project, name]).json(revision)?).await.map(drop)
    }

    /// Removes all revisions of an application.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn forget_application(&self, project: &str, name: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteApplication, [project, name])).await
    }
}
