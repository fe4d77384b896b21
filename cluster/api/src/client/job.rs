//! Calls about jobs.

use super::request::to;
use super::{Client, ClientError};
use crate::Page;
use crate::endpoint;
use crate::job::{CreateJob, JobOutput, JobView};

impl Client {
    /// Creates a job.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the name is taken, 422 if a field is invalid.
    pub async fn create_job(&self, project: &str, job: &CreateJob) -> Result<JobView, ClientError> {
        self.mutate(to(endpoint::CreateJob, [project]).job(job)?.slow()?).await
    }

    /// Gives the job `name` this configuration, and creates it if there is none. Runs that have begun
    /// continue as they are.
    ///
    /// # Errors
    /// See [`ClientError`]; 422 if a field is invalid.
    pub async fn put_job(&self, project: &str, name: &str, new: &CreateJob) -> Result<JobView, ClientError> {
        self.mutate(to(endpoint::PutJob, [project, name]).job(new)?.slow()?).await
    }

    /// Lists the jobs of a project, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_jobs(&self, project: &str) -> Result<Page<JobView>, ClientError> {
        self.list(to(endpoint::ListJobs, [project])).await
    }

    /// Returns one job.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn job(&self, project: &str, name: &str) -> Result<JobView, ClientError> {
        self.ask(to(endpoint::GetJob, [project, name])).await
    }

    /// Removes a job with its results. VMs of its runs are removed too.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn delete_job(&self, project: &str, name: &str) -> Result<JobView, ClientError> {
        self.mutate(to(endpoint::DeleteJob, [project, name])).await
    }

    /// Starts a run of a job now.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if an earlier run has not ended and the job skips others meanwhile.
    pub async fn run_job(&self, project: &str, name: &str) -> Result<JobView, ClientError> {
        self.mutate(to(endpoint::RunJob, [project, name])).await
    }

    /// Suspends the schedule of a job, or lets it continue.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn pause_job(&self, project: &str, name: &str, paused: bool) -> Result<JobView, ClientError> {
        let job = [project, name];
        self.mutate(if paused { to(endpoint::PauseJob, job) } else { to(endpoint::ResumeJob, job) }).await
    }

    /// Returns the last output of an ended run; without a number, that of the newest run that has some.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if there is no such run, or none of its output is kept.
    pub async fn job_output(
        &self,
        project: &str,
        name: &str,
        run: Option<u64>,
    ) -> Result<JobOutput, ClientError> {
        self.ask(to(endpoint::GetJobLogs, [project, name]).query("run", run)).await
    }
}
