//! Converts the images of jobs for kernels without EROFS, if a run waits for that: the conversion after the
//! import of the image or the kernel has not ended yet, or has failed. If it fails again, so does the run.

use std::sync::Arc;
use std::time::Duration;

use blixard_api::job::RunPhase;
use http::StatusCode;
use tokio_util::sync::CancellationToken;

use super::jobs::needs_conversion;
use crate::operations::{Api, Shared};
use crate::state::{Command, JobCommand, JobRecord};

/// Time between two rounds.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// The same after a failure that may pass. A conversion can read and write gigabytes before it fails.
const TRY_AGAIN: Duration = Duration::from_secs(30);

/// Does this work while this node leads, until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let work = async {
        let mut pause = LOOK_AGAIN;
        loop {
            api.consensus.clock().beat(pause).await;
            pause = LOOK_AGAIN;
            if api.consensus.leads() {
                for (job, run) in waiting(&api) {
                    if !convert(&api, &job, run).await {
                        pause = TRY_AGAIN;
                    }
                }
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Jobs whose image has to be converted, each with the number of a run that waits for that.
fn waiting(api: &Api) -> Vec<(Arc<JobRecord>, u64)> {
    let state = api.consensus.replica().state();
    let jobs = state.jobs().filter(|job| needs_conversion(&state, job));
    let runs = jobs.flat_map(|job| job.active().map(move |run| (Arc::clone(job), &run.run)));
    runs.filter(|(_, run)| run.phase == RunPhase::Waiting).map(|(job, run)| (job, run.number)).collect()
}

/// Converts the image of a job, or ends the run if that is impossible. Returns false if another try may
/// succeed. `jobs.rs` limits how long the run waits.
async fn convert(api: &Api, job: &JobRecord, run: u64) -> bool {
    let converted = api.ensure_readable(&job.project, &job.spec.image, job.spec.kernel.as_deref()).await;
    let Err(failure) = converted else { return true };
    if failure.status != StatusCode::UNPROCESSABLE_ENTITY {
        return false;
    }
    // Image or kernel may have been replaced meanwhile, and then the run can begin.
    if waiting(api).iter().any(|(other, number)| (other.id, *number) == (job.id, run)) {
        let command = JobCommand::Stop { id: job.id, run, reason: failure.body.message };
        if let Err(failure) = api.propose(None, Command::Job(command)).await {
            tracing::debug!(job = job.name, run, "cannot record a failed run: {}", failure.body.message);
        }
    }
    true
}
