//! Calls about applications.

use std::time::Duration;

use super::request::to;
use super::{Client, ClientError};
use crate::application::{Application, KeepRevision};
use crate::endpoint;
use crate::rollout::{AcknowledgeRollout, RolloutView, StartRollout};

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

    /// Begins a rollout, which the cluster finishes.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 below feature level 18, 413, 422, 507.
    pub async fn start_rollout(
        &self,
        project: &str,
        name: &str,
        rollout: &StartRollout,
    ) -> Result<RolloutView, ClientError> {
        self.mutate(to(endpoint::StartRollout, [project, name]).json(rollout)?).await
    }

    /// Returns the newest rollout of an application as the leader knows it, without its first `from` steps.
    /// `wait` has a version that it must have passed, and the longest time for that, below a minute.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 408 after the wait.
    pub async fn rollout(
        &self,
        project: &str,
        name: &str,
        from: usize,
        wait: Option<(u64, Duration)>,
    ) -> Result<RolloutView, ClientError> {
        let (after, time) = wait.unzip();
        let request =
            to(endpoint::GetRollout, [project, name]).flag("linearizable", true).query("from", [from]);
        self.ask(request.query("after", after).query("timeout_ms", time.map(|time| time.as_millis()))).await
    }

    /// Tells a rollout how far its client is.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if another rollout has replaced it.
    pub async fn acknowledge_rollout(
        &self,
        project: &str,
        name: &str,
        seen: AcknowledgeRollout,
    ) -> Result<(), ClientError> {
        self.ask(to(endpoint::AcknowledgeRollout, [project, name]).json(&seen)?.repeatable()).await.map(drop)
    }

    /// Removes all revisions of an application.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn forget_application(&self, project: &str, name: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteApplication, [project, name])).await
    }
}
