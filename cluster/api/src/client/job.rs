//! Calls about jobs.

use super::{Client, ClientError};
use crate::job::{CreateJob, JobView};
use crate::{ProjectStr, endpoint};

impl Client {
    /// Creates a job.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the name is taken, 422 if a field is invalid.
    pub async fn create_job(&self, project: &ProjectStr, job: &CreateJob) -> Result<JobView, ClientError> {
        self.call(endpoint::CreateJob.at([project]).job(job)?).await
    }

    /// Gives the job `name` this configuration, and creates it if there is none. Runs that have begun
    /// continue as they are.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if a field is invalid.
    pub async fn put_job(
        &self,
        project: &ProjectStr,
        name: &str,
        new: &CreateJob,
    ) -> Result<JobView, ClientError> {
        self.call(endpoint::PutJob.at((project, name)).job(new)?).await
    }

    /// Suspends the schedule of a job, or lets it continue.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn pause_job(
        &self,
        project: &ProjectStr,
        name: &str,
        paused: bool,
    ) -> Result<JobView, ClientError> {
        let job = (project, name);
        self.call(if paused { endpoint::PauseJob.at(job) } else { endpoint::ResumeJob.at(job) }).await
    }
}
