//! Takes over jobs from a backup of the state, and from the plans of hosts after a restore.

use blixard_api::JobId;
use blixard_api::job::RunPhase;

use super::{JobRecord, OutputRecord};
use crate::State;
use crate::table::Record;

impl State {
    /// Adds a job of another cluster, unless its name is taken.
    pub(crate) fn import_job(&mut self, job: &JobRecord, now_ms: u64) {
        if self.job_named(&job.project, &job.name).is_some() {
            return;
        }
        let mut job = job.clone();
        for record in job.runs.iter_mut().filter(|record| !record.run.phase.has_ended()) {
            let reason = "the cluster was restored, and does not know whether it has run";
            (record.run.phase, record.run.reason) = (RunPhase::Failed, Some(reason.into()));
            (record.run.ended_at_ms, record.vm) = (Some(now_ms), None);
            job.failed = job.failed.saturating_add(1);
        }
        // Its next run would create a missing volume without data.
        if job.settings.schedule.is_some() && self.lacks_volume(&job.project, &job.attachments).is_some() {
            (job.paused, job.next_ms) = (true, None);
        }
        self.jobs.put(job).index(self);
    }

    /// Adds the output of a run of another cluster.
    pub(crate) fn import_output(&mut self, output: &OutputRecord) {
        self.job_outputs.put(OutputRecord { revision: self.revision, ..output.clone() }).index(self);
    }

    /// Gives later runs of a job higher numbers than this one.
    pub(crate) fn skip_run(&mut self, id: JobId, run: u64) {
        if let Some(job) = self.jobs.edit(id) {
            job.last_run = job.last_run.max(run);
        }
    }
}
