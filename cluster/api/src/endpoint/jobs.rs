//! The endpoints for jobs.
//!
//! * `:logs` takes `?run=N`. Without it, the response is about the newest run with output. Until a run has
//!   ended, its VM has the output.

use super::prelude::*;
use crate::job;

const GROUP: Group = Group { name: "jobs", description: "Work that ends, once or on a schedule." };

endpoints! {
    /// List the jobs of a project
    ListJobs: GET "/v1/projects/{project}/jobs", JobList,
        NoBody => PageOf<job::JobView>, [Paged, Consistent, Tagged];

    /// Create a job
    CreateJob: POST "/v1/projects/{project}/jobs", JobCreate,
        Json<job::CreateJob> => Json<job::JobView>, [
            Slow, Keyed, Conditional, Tagged, Created, Fails(&[404, 507]),
        ];

    /// Read a job
    GetJob: GET "/v1/projects/{project}/jobs/{name}", JobRead,
        NoBody => Json<job::JobView>, [Consistent, Tagged];

    /// Read the output of a run that has ended
    GetJobLogs: GET "/v1/projects/{project}/jobs/{name}:logs", JobLogs,
        NoBody => Json<job::JobOutput>, [
            Query("run", Number(1), "Number of the run. The default is the newest one with output."),
            Consistent, Fails(&[409]),
        ];

    /// Create a job, or change it and keep its results
    PutJob: PUT "/v1/projects/{project}/jobs/{name}", JobUpdate,
        Json<job::CreateJob> => Json<job::JobView>, [Keyed, Conditional, Slow, Tagged, Fails(&[507])];

    /// Run a job now
    RunJob: POST "/v1/projects/{project}/jobs/{name}:run", JobRun,
        NoBody => Json<job::JobView>, [Keyed, Conditional, Tagged];

    /// Pause the schedule of a job
    PauseJob: POST "/v1/projects/{project}/jobs/{name}:pause", JobPause,
        NoBody => Json<job::JobView>, [Keyed, Conditional, Tagged];

    /// Resume the schedule of a job
    ResumeJob: POST "/v1/projects/{project}/jobs/{name}:resume", JobResume,
        NoBody => Json<job::JobView>, [Keyed, Conditional, Tagged];

    /// Remove a job
    DeleteJob: DELETE "/v1/projects/{project}/jobs/{name}", JobDelete,
        NoBody => Json<job::JobView>, [Keyed, Conditional, Tagged];
}
