//! Calls about schedules of backups and snapshots.

use super::{Client, ClientError};
use crate::schedule::ScheduleView;
use crate::{ProjectStr, endpoint};

impl Client {
    /// Pauses a schedule, or resumes it.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn pause_schedule(
        &self,
        project: &ProjectStr,
        name: &str,
        paused: bool,
    ) -> Result<ScheduleView, ClientError> {
        let path = (project, name);
        let call = if paused { endpoint::PauseSchedule.at(path) } else { endpoint::ResumeSchedule.at(path) };
        self.call(call).await
    }
}
