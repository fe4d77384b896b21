//! The results of single jobs, for alerts.

use crate::state::{JobRecord, State};
use crate::telemetry::text::Text;

/// Writes them.
pub(super) fn write(state: &State, text: &mut Text) {
    let name = "blixard_job_failed";
    text.family(name, "1 for each job whose newest ended run has failed");
    for job in state.jobs().filter(|job| job.failed_run().is_some()) {
        text.sample(name, &labels(job), 1);
    }
    let name = "blixard_job_skipped_runs_total";
    text.family(name, "Scheduled runs that were left out because an earlier one had not ended");
    for job in state.jobs().filter(|job| job.settings.schedule.is_some()) {
        text.sample(name, &labels(job), job.skipped);
    }
}

/// Prometheus itself sets the label `job`.
fn labels(job: &JobRecord) -> [(&str, &str); 2] {
    [("name", &job.name), ("project", &job.project)]
}
