//! Compares the jobs of an application with those that exist.

use std::collections::BTreeMap;

use blixard_api::application::JOB_APP_LABEL as JOB_APP;
use blixard_api::job::JobView;
use sha2::{Digest, Sha256};

use super::plan::PlanFlags;
use super::wanted::{Service, Wanted};
use crate::error::{CliError, code};

/// Label with the name of the job in the file.
const JOB_ENTRY: &str = "blixard.job-entry";
/// Label with the digest of the job's configuration in the file.
const CONFIG: &str = "blixard.job-config";

/// What has to be done with the jobs of an application.
#[derive(Debug, Default)]
pub struct JobPlan<'a> {
    /// Jobs to create, or to change if they exist.
    pub put: Vec<(&'a Service, bool)>,
    /// Jobs to remove.
    pub removed: Vec<String>,
    /// Jobs that are not in the file and stay.
    pub left: Vec<String>,
}

fn belongs_to(job: &JobView, wanted: &Wanted) -> bool {
    job.spec.labels.get(JOB_APP) == Some(&wanted.name)
}

/// Whether a job is in the file, but does not take part, for example because of its profile.
fn is_inactive(job: &JobView, wanted: &Wanted) -> bool {
    wanted.inactive.iter().any(|name| Some(name) == job.spec.labels.get(JOB_ENTRY))
}

/// What has to be done to get from the `present` jobs to those of the file.
pub fn compare<'a>(
    wanted: &'a Wanted,
    present: &[JobView],
    flags: PlanFlags,
) -> Result<JobPlan<'a>, CliError> {
    let mut known: BTreeMap<&str, &JobView> = present.iter().map(|job| (job.name.as_str(), job)).collect();
    let is_own = |job: &JobView| belongs_to(job, wanted);
    let mut plan = JobPlan::default();
    for job in &wanted.jobs {
        match known.remove(name(job)) {
            None => plan.put.push((job, false)),
            Some(found) if !is_own(found) && !flags.take_over => {
                return Err(CliError::Vm {
                    message: format!(
                        "there is a job {:?} that does not belong to {:?}",
                        found.name, wanted.name
                    ),
                    suggestion:
                        "another name. To change this job and make it part of the application: --take-over"
                            .into(),
                    code: code::CONFLICT,
                });
            }
            Some(found) if found.spec.labels.get(CONFIG) != Some(&digest(job)) || !is_own(found) => {
                plan.put.push((job, true));
            }
            Some(_) => {}
        }
    }
    let others = known.into_values().filter(|job| is_own(job) && !is_inactive(job, wanted));
    *(if flags.prune { &mut plan.removed } else { &mut plan.left }) =
        others.map(|job| job.name.clone()).collect();
    Ok(plan)
}

/// What has to be done to remove the jobs of the file, or `all` of the application.
pub fn without<'a>(wanted: &Wanted, present: &[JobView], all: bool) -> JobPlan<'a> {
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
pub fn name(job: &Service) -> &str {
    job.vms.first().map_or(&job.name, |name| name)
}

/// The labels by which a job is found again.
pub fn labels(job: &Service, app: &str) -> [(String, String); 3] {
    [(JOB_APP, app.to_owned()), (JOB_ENTRY, job.name.clone()), (CONFIG, digest(job))]
        .map(|(label, value)| (label.to_owned(), value))
}

/// Identifies the configuration of a job.
fn digest(job: &Service) -> String {
    let text = serde_json::to_vec(&(&job.spec, &job.attachments, &job.job)).unwrap_or_default();
    Sha256::digest(text).iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

impl JobPlan<'_> {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.put.is_empty() && self.removed.is_empty()
    }

    /// One line for each change.
    pub fn lines(&self) -> Vec<String> {
        let put = self.put.iter().map(|(job, exists)| {
            let schedule = job.job.as_ref().and_then(|job| job.schedule.as_deref()).unwrap_or_default();
            format!("{} job {} ({schedule}, {})", if *exists { "~" } else { "+" }, name(job), job.spec.image)
        });
        put.chain(self.removed.iter().map(|job| format!("- job {job}"))).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::manifest::own;
    use crate::manifest::tree::{Problem, yaml};

    fn wanted(jobs: &str) -> Result<Wanted, Problem> {
        own::read(&yaml(&format!("name: shop\nvms:\n  web: {{image: nginx}}\n{jobs}"))?, None, &|_| None)
    }

    fn view(job: &Service, app: &str) -> JobView {
        let mut spec = job.spec.clone();
        spec.labels.extend(labels(job, app));
        serde_json::from_value(json!({
            "id": "01KAJXG0RG0000000000000001", "name": name(job), "project": "default", "spec": spec,
            "settings": job.job, "created_at_ms": 1, "succeeded": 0, "failed": 0, "skipped": 0, "runs": [],
        }))
        .unwrap()
    }

    #[test]
    fn jobs_are_changed_if_the_file_differs_and_those_of_others_stay() {
        let before =
            wanted("  a: {image: a, schedule: '@daily'}\n  b: {image: b, schedule: '@daily'}").unwrap();
        let present: Vec<JobView> = before.jobs.iter().map(|job| view(job, "shop")).collect();
        let lines = |file: &str, present: &[JobView], prune| {
            let wanted = wanted(file).unwrap();
            compare(&wanted, present, PlanFlags { prune, ..PlanFlags::default() }).map(|plan| plan.lines())
        };
        let file = "  b: {image: b, schedule: '@hourly'}\n  c: {image: c, schedule: '@daily'}";
        assert_eq!(lines(file, &present, false).unwrap(), ["~ job b (@hourly, b)", "+ job c (@daily, c)"]);
        assert_eq!(lines("  b: {image: b, schedule: '@daily'}", &present, true).unwrap(), ["- job a"]);
        let others: Vec<JobView> = before.jobs.iter().map(|job| view(job, "other")).collect();
        assert!(lines(file, &others, false).unwrap_err().to_text().contains("--take-over"));
    }

    #[test]
    fn jobs_that_are_not_selected_stay_until_the_application_is_removed() {
        let all = wanted("  a: {image: a, schedule: '@daily'}\n  b: {image: b, schedule: '@daily'}").unwrap();
        let present: Vec<JobView> = all.jobs.iter().map(|job| view(job, "shop")).collect();
        let mut some = all.clone();
        some.select(&["web".into(), "b".into()]).unwrap();
        assert_eq!(some.jobs.iter().map(name).collect::<Vec<_>>(), ["b"]);
        let flags = PlanFlags { prune: true, ..PlanFlags::default() };
        assert!(compare(&some, &present, flags).unwrap().is_empty());
        assert_eq!(without(&some, &present, false).removed, ["a", "b"]);
        some.inactive.clear();
        assert_eq!(compare(&some, &present, flags).unwrap().removed, ["a"]);
        let gone = without(&some, &present, false);
        assert_eq!((gone.removed, gone.left), (vec!["b".to_owned()], vec!["a".to_owned()]));
        assert!(all.check_names(&["b".into()]).unwrap_err().contains("is a job"));
    }
}
