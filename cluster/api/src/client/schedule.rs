//! Calls about schedules of backups and snapshots.

use super::request::to;
use super::{Client, ClientError};
use crate::schedule::{CreateSchedule, HoldSnapshot, ScheduleSpec, ScheduleView};
use crate::{Page, endpoint};

impl Client {
    /// Lists the schedules of a project, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_schedules(&self, project: &str) -> Result<Page<ScheduleView>, ClientError> {
        self.list(to(endpoint::ListSchedules, [project])).await
    }

    /// Creates a schedule.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if the subject or the target does not exist, 409 if the name is taken.
    pub async fn create_schedule(
        &self,
        project: &str,
        new: &CreateSchedule,
    ) -> Result<ScheduleView, ClientError> {
        self.mutate(to(endpoint::CreateSchedule, [project]).json(new)?).await
    }

    /// Returns one schedule.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn schedule(&self, project: &str, name: &str) -> Result<ScheduleView, ClientError> {
        self.ask(to(endpoint::GetSchedule, [project, name])).await
    }

    /// Gives a schedule these settings, and creates it if there is none.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if it has another kind or subject.
    pub async fn put_schedule(
        &self,
        project: &str,
        name: &str,
        spec: &ScheduleSpec,
    ) -> Result<ScheduleView, ClientError> {
        self.mutate(to(endpoint::PutSchedule, [project, name]).json(spec)?).await
    }

    /// Begins a run of a schedule now.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if an earlier run has not ended.
    pub async fn run_schedule(&self, project: &str, name: &str) -> Result<ScheduleView, ClientError> {
        self.mutate(to(endpoint::RunSchedule, [project, name])).await
    }

    /// Pauses a schedule, or resumes it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn pause_schedule(
        &self,
        project: &str,
        name: &str,
        paused: bool,
    ) -> Result<ScheduleView, ClientError> {
        let path = [project, name];
        let call =
            if paused { to(endpoint::PauseSchedule, path) } else { to(endpoint::ResumeSchedule, path) };
        self.mutate(call).await
    }

    /// Holds the run of a snapshot for the restore of a VM, or releases it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if the snapshot has expired, 409 if a disk of the VM is being copied.
    pub async fn hold_snapshot(
        &self,
        project: &str,
        name: &str,
        body: &HoldSnapshot,
    ) -> Result<(), ClientError> {
        let request = to(endpoint::HoldSnapshot, [project, name]).json(body)?;
        self.send(&mut request.call.with_key()?).await.map(drop)
    }

    /// Removes a schedule. Its backups or snapshots stay.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_schedule(&self, project: &str, name: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteSchedule, [project, name])).await
    }
}
