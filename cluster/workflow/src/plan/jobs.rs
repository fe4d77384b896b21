//! Compares the jobs of an application with those that exist.

use std::collections::BTreeMap;

use blixard_api::application::JOB_APP_LABEL as JOB_APP;
use blixard_api::application_spec::{ApplicationSpec, ServiceSpec};
use blixard_api::job::JobView;
use blixard_api::rollout::RolloutOptions;
use blixard_api::vm::VmSpec;
use sha2::{Digest, Sha256};

use super::present::Present;
use crate::error::{Error, Kind};
use crate::upgrade::stored_form;

/// Label with the name of the job in the file.
const JOB_ENTRY: &str = "blixard.job-entry";
/// Label with the digest of the job's configuration in the file.
const CONFIG: &str = "blixard.job-config";

/// What has to be done with the jobs of an application.
#[derive(Debug, Default)]
pub struct JobPlan<'a> {
    /// Jobs to create, or to change if they exist.
    pub put: Vec<(&'a ServiceSpec, bool)>,
    /// Jobs to remove.
    pub removed: Vec<String>,
    /// Jobs that are not in the file and stay.
    pub left: Vec<String>,
}

fn belongs_to(job: &JobView, wanted: &ApplicationSpec) -> bool {
    job.spec.labels.get(JOB_APP) == Some(&wanted.name)
}

/// Whether a job is in the file, but does not take part, for example because of its profile.
fn is_inactive(job: &JobView, wanted: &ApplicationSpec) -> bool {
    wanted.inactive.keys().any(|name| Some(name) == job.spec.labels.get(JOB_ENTRY))
}

/// What has to be done to get from the `present` jobs to those of the file.
pub fn compare<'a>(
    wanted: &'a ApplicationSpec,
    present: &Present,
    options: &RolloutOptions,
) -> Result<JobPlan<'a>, Error> {
    let mut known: BTreeMap<&str, &JobView> =
        present.jobs.iter().map(|job| (job.name.as_str(), job)).collect();
    let is_own = |job: &JobView| belongs_to(job, wanted);
    let mut plan = JobPlan::default();
    for job in &wanted.jobs {
        match known.remove(name(job)) {
            None => plan.put.push((job, false)),
            Some(found) if !is_own(found) && !options.take_over => {
                return Err(Error::State {
                    message: format!(
                        "there is a job {:?} that does not belong to {:?}",
                        found.name, wanted.name
                    ),
                    suggestion:
                        "another name. To change this job and make it part of the application: --take-over"
                            .into(),
                    kind: Kind::Conflict,
                });
            }
            Some(found) if found.spec.labels.get(CONFIG) != Some(&digest(job)) || !is_own(found) => {
                plan.put.push((job, true));
            }
            Some(_) => {}
        }
    }
    let others = known.into_values().filter(|job| is_own(job) && !is_inactive(job, wanted));
    (plan.removed, plan.left) = others
        .map(|job| job.name.clone())
        .partition(|name| options.prune || present.released_jobs.contains(name));
    Ok(plan)
}

/// What has to be done to remove the jobs of the file, or `all` of the application.
pub fn without<'a>(wanted: &ApplicationSpec, present: &[JobView], all: bool) -> JobPlan<'a> {
    let is_in_file =
        |job: &JobView| wanted.jobs.iter().any(|known| name(known) == job.name) || is_inactive(job, wanted);
    let mut plan = JobPlan::default();
    for job in present.iter().filter(|job| belongs_to(job, wanted)) {
        let names = if all || is_in_file(job) { &mut plan.removed } else { &mut plan.left };
        names.push(job.name.clone());
    }
    plan
}

/// The name of a job in the cluster.
pub fn name(job: &ServiceSpec) -> &str {
    job.vms.first().map_or(&job.name, |name| name)
}

/// The labels by which a job is found again.
pub fn labels(job: &ServiceSpec, app: &str) -> [(String, String); 3] {
    [(JOB_APP, app.to_owned()), (JOB_ENTRY, job.name.clone()), (CONFIG, digest(job))]
        .map(|(label, value)| (label.to_owned(), value))
}

/// The specification for the VMs of a job, without its labels.
pub fn spec(job: &ServiceSpec) -> VmSpec {
    let mut spec = job.spec.clone();
    spec.placement.on_node_loss = job.on_node_loss.unwrap_or(spec.placement.on_node_loss);
    spec
}

/// Identifies the configuration of a job. Jobs store it, so another value would change them all.
fn digest(job: &ServiceSpec) -> String {
    let text = serde_json::to_vec(&(stored_form(&spec(job)), &job.attachments, &job.job)).unwrap_or_default();
    blixard_util::hex::of(Sha256::digest(text).get(..16).unwrap_or_default())
}

impl JobPlan<'_> {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.put.is_empty() && self.removed.is_empty()
    }
}
