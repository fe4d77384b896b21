//! Jobs in a file: entries with a schedule.

use std::collections::BTreeMap;

use blixard_api::VmId;
use blixard_api::application::JOB_APP_LABEL as JOB_APP;
use blixard_api::client;
use blixard_api::job::{CreateJob, JobSettings, JobView, RunPhase};
use blixard_api::placement::Restart;
use clap::ValueEnum;
use sha2::{Digest, Sha256};

use super::carry_out::{END_TIME, Worker};
use super::fields::{milliseconds, parsed, text};
use super::plan::PlanFlags;
use super::tree::{Entry, Problem, problem};
use super::wanted::{Service, Wanted};
use crate::Context;
use crate::error::{CliError, code};
use crate::job_options::OverlapOption;
use crate::pull::PullWhen;
use crate::run::with_image;
use crate::units::now_ms;

/// Label with the name of the job in the file.
const JOB_ENTRY: &str = "blixard.job-entry";
/// Label with the digest of the job's configuration in the file.
const CONFIG: &str = "blixard.job-config";

/// Reads a setting that makes an entry a job. In compose files it may begin with `x-`, which Docker ignores.
/// Returns false for anything else.
///
/// # Errors
/// The value has the wrong form.
pub fn read(job: &mut Option<JobSettings>, entry: &Entry) -> Result<bool, Problem> {
    let (key, node) = (entry.key.strip_prefix("x-").unwrap_or(&entry.key), &entry.node);
    let mut settings = job.clone().unwrap_or_default();
    match key {
        "schedule" => settings.schedule = Some(text(node, key)?.to_owned()),
        "timezone" => settings.timezone = Some(text(node, key)?.to_owned()),
        "retries" => settings.retries = parsed(node, key, str::parse)?,
        "deadline" => settings.deadline_ms = Some(milliseconds(node, key)?),
        "overlap" => {
            settings.overlap = parsed(node, key, |text| OverlapOption::from_str(text, true))?.into();
        }
        "keep_runs" => settings.keep_runs = parsed(node, key, str::parse)?,
        _ => return Ok(false),
    }
    *job = Some(settings);
    Ok(true)
}

/// Moves the entries that are jobs to `jobs`, and returns the others.
///
/// # Errors
/// An entry asks for something that jobs cannot have.
pub fn take(services: Vec<Service>, jobs: &mut Vec<Service>) -> Result<Vec<Service>, Problem> {
    let (found, others): (Vec<Service>, Vec<Service>) =
        services.into_iter().partition(|service| service.job.is_some());
    for mut job in found {
        let wrong = |what: &str| Err(problem(job.line, format!("{}: {what}", job.name)));
        if job.job.as_ref().is_some_and(|settings| settings.schedule.is_none()) {
            return wrong("a job needs a `schedule`, such as \"0 3 * * *\" or @daily");
        }
        if !job.files.is_empty() {
            return wrong("a job cannot have files of this computer; put them into a volume or the image");
        }
        let [vm] = job.vms.as_slice() else { return wrong("a job has no replicas") };
        // Names of VMs in compose files end with their number.
        let numbered = format!("{}-1", super::compose::plain(&job.name));
        let name = if vm.ends_with(&numbered) { vm.strip_suffix("-1").unwrap_or(vm) } else { vm };
        job.vms = vec![name.to_owned()];
        job.spec.restart = Restart::default();
        jobs.push(job);
    }
    for service in &others {
        let awaited = |job: &&Service| service.after.iter().any(|after| after.service == job.name);
        if let Some(job) = jobs.iter().find(awaited) {
            let text =
                format!("{} depends on the job {}, but VMs do not wait for jobs", service.name, job.name);
            return Err(problem(service.line, text));
        }
    }
    Ok(others)
}

/// What has to be done with the jobs of an application.
#[derive(Debug, Default)]
pub struct JobPlan<'a> {
    /// Jobs to create, or to change if they exist.
    put: Vec<(&'a Service, bool)>,
    removed: Vec<String>,
    /// Jobs that are not in the file and stay.
    pub left: Vec<String>,
}

/// Compares the jobs of the file with those that exist.
///
/// # Errors
/// The node does not answer, or a job with a name from the file belongs to another application.
pub async fn plan<'a>(
    context: &Context,
    wanted: &'a Wanted,
    flags: PlanFlags,
) -> Result<JobPlan<'a>, CliError> {
    compare(wanted, &present(context, !wanted.jobs.is_empty()).await?, flags)
}

/// The jobs of the project. An older node has none, which is an error if they are needed.
async fn present(context: &Context, are_needed: bool) -> Result<Vec<JobView>, CliError> {
    match context.client.list_jobs(&context.project).await {
        Err(error) if error.status() == Some(404) && !are_needed => Ok(vec![]),
        other => Ok(other?.items),
    }
}

fn belongs_to(job: &JobView, wanted: &Wanted) -> bool {
    job.spec.labels.get(JOB_APP) == Some(&wanted.name)
}

/// Whether a job is in the file, but does not take part, for example because of its profile.
fn is_inactive(job: &JobView, wanted: &Wanted) -> bool {
    wanted.inactive.iter().any(|name| Some(name) == job.spec.labels.get(JOB_ENTRY))
}

fn compare<'a>(wanted: &'a Wanted, present: &[JobView], flags: PlanFlags) -> Result<JobPlan<'a>, CliError> {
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
///
/// # Errors
/// The node does not answer.
pub async fn removal<'a>(context: &Context, wanted: &Wanted, all: bool) -> Result<JobPlan<'a>, CliError> {
    Ok(without(wanted, &present(context, false).await?, all))
}

fn without<'a>(wanted: &Wanted, present: &[JobView], all: bool) -> JobPlan<'a> {
    let is_in_file =
        |job: &JobView| wanted.jobs.iter().any(|known| name(known) == job.name) || is_inactive(job, wanted);
    let mut plan = JobPlan::default();
    for job in present.iter().filter(|job| belongs_to(job, wanted)) {
        let names = if all || is_in_file(job) { &mut plan.removed } else { &mut plan.left };
        names.push(job.name.clone());
    }
    plan
}

fn name(job: &Service) -> &str {
    job.vms.first().map_or(&job.name, |name| name)
}

/// The labels by which a job is found again.
fn labels(job: &Service, app: &str) -> [(String, String); 3] {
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

    /// Carries out the plan.
    ///
    /// # Errors
    /// The first step that fails.
    pub async fn carry_out(&self, worker: &Worker<'_>) -> Result<(), CliError> {
        let (context, app) = (worker.context, &worker.wanted.name);
        let (client, project) = (&context.client, context.project.as_str());
        let is_bound = worker.wanted.together && !self.put.is_empty();
        let node = if is_bound { worker.node().await? } else { None };
        for (job, exists) in &self.put {
            let mut spec = job.spec.clone();
            spec.labels.extend(labels(job, app));
            if spec.placement.constraints.is_empty() {
                let node = if is_bound { node.clone() } else { worker.linked_node(job).await? };
                spec.placement.constraints.extend(node);
            }
            let request = CreateJob {
                id: VmId::from_parts(now_ms(), client::random()?),
                name: Some(name(job).to_owned()),
                spec,
                attachments: job.attachments.clone(),
                settings: job.job.clone().unwrap_or_default(),
            };
            let submit = async |image: String| {
                let mut request = request.clone();
                request.spec.image = image;
                client.put_job(project, name(job), &request).await
            };
            with_image(context, PullWhen::Missing, None, &job.spec.image, submit).await?;
            worker.say(if *exists { "changed job" } else { "created job" }, name(job))?;
        }
        for job in &self.removed {
            let runs = match client.delete_job(project, job).await {
                // Another user has removed it.
                Err(error) if error.status() == Some(404) => vec![],
                other => other?.runs,
            };
            // Until its VMs are gone, networks and volumes cannot be removed.
            for run in runs.iter().filter(|run| run.phase == RunPhase::Running) {
                context.vm(&run.vm).wait_gone(END_TIME).await?;
            }
            worker.say("removed job", job)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::apply::own;
    use crate::apply::tree::yaml;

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
    fn an_entry_with_a_schedule_is_a_job_and_not_a_vm() {
        let file = "  backup: {image: tool, schedule: '0 3 * * *', timezone: Europe/Berlin, retries: 2, deadline: 1h, restart: always}";
        let wanted = wanted(file).unwrap();
        assert_eq!(wanted.services.iter().map(|service| service.name.as_str()).collect::<Vec<_>>(), ["web"]);
        let job = &wanted.jobs[0];
        let settings = job.job.as_ref().unwrap();
        assert_eq!((name(job), settings.retries, settings.deadline_ms), ("backup", 2, Some(3_600_000)));
        assert_eq!(job.spec.restart, Restart::default());
        for (wrong, part) in [
            ("  a: {image: a, retries: 2}", "needs a `schedule`"),
            ("  a: {image: a, schedule: '@daily', replicas: 2}", "no replicas"),
            ("  a: {image: a, schedule: '@daily', volumes: ['./a:/a']}", "put them into a volume"),
            ("  a: {image: a, schedule: '@daily', overlap: both}", "overlap"),
            ("  a: {image: a, schedule: '@daily'}\n  b: {image: b, depends_on: [a]}", "depends on the job a"),
        ] {
            let error = super::tests::wanted(wrong).unwrap_err();
            assert!(error.message.contains(part), "{wrong}: {error}");
        }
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
