//! Reads the jobs of a file: entries with a schedule.

use blixard_api::job::JobSettings;
use blixard_api::job::Overlap;
use blixard_api::placement::Restart;

use super::fields::{milliseconds, parsed, text};
use super::names::plain;
use super::tree::{Entry, Problem, problem};
use super::wanted::ComposeService;

/// Reads a setting that makes an entry a job. In compose files it may begin with `x-`, which Docker ignores.
/// Returns false for anything else.
///
/// # Errors
/// The value has the wrong form.
pub fn read(job: &mut Option<JobSettings>, entry: &Entry) -> Result<bool, Problem> {
    let (key, node) = (entry.key.trim_prefix("x-"), &entry.node);
    let mut settings = job.clone().unwrap_or_default();
    match key {
        "schedule" => settings.schedule = Some(text(node, key)?.to_owned()),
        "timezone" => settings.timezone = Some(text(node, key)?.to_owned()),
        "retries" => settings.retries = parsed(node, key, str::parse)?,
        "deadline" => settings.deadline_ms = Some(milliseconds(node, key)?),
        "overlap" => settings.overlap = parsed(node, key, overlap)?,
        "keep_runs" => settings.keep_runs = parsed(node, key, str::parse)?,
        _ => return Ok(false),
    }
    *job = Some(settings);
    Ok(true)
}

fn overlap(text: &str) -> Result<Overlap, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "skip" => Ok(Overlap::Skip),
        "allow" => Ok(Overlap::Allow),
        "replace" => Ok(Overlap::Replace),
        _ => Err("skip, allow and replace are allowed"),
    }
}

/// Moves the entries that are jobs to `jobs`, and returns the others.
///
/// # Errors
/// An entry asks for something that jobs cannot have.
pub fn take(
    services: Vec<ComposeService>,
    jobs: &mut Vec<ComposeService>,
) -> Result<Vec<ComposeService>, Problem> {
    let (found, others): (Vec<ComposeService>, Vec<ComposeService>) =
        services.into_iter().partition(|service| service.job.is_some());
    for mut job in found {
        let wrong = |what: &str| Err(problem(job.line, format!("{}: {what}", job.name)));
        if job.job.as_ref().is_some_and(|settings| settings.schedule.is_none()) {
            return wrong("a job needs a `schedule`, such as \"0 3 * * *\" or @daily");
        }
        if job.details.values().any(|details| details.is_copy || details.asks_copy) {
            return wrong("a job cannot have copies of files; mount the files, or put them into the image");
        }
        let [vm] = job.vms.as_slice() else { return wrong("a job has no replicas") };
        // Names of VMs in compose files end with their number.
        let numbered = format!("{}-1", plain(&job.name));
        let name = if vm.ends_with(&numbered) { vm.trim_suffix("-1") } else { vm };
        job.vms = vec![name.to_owned()];
        job.spec.restart = Restart::default();
        jobs.push(job);
    }
    for service in &others {
        let awaited = |job: &&ComposeService| service.after.iter().any(|after| after.service == job.name);
        if let Some(job) = jobs.iter().find(awaited) {
            let text =
                format!("{} depends on the job {}, but VMs do not wait for jobs", service.name, job.name);
            return Err(problem(service.line, text));
        }
    }
    Ok(others)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::own;
    use crate::tree::yaml;
    use crate::wanted::Wanted;

    fn wanted(jobs: &str) -> Result<Wanted, Problem> {
        own::read(&yaml(&format!("name: shop\nvms:\n  web: {{image: nginx}}\n{jobs}"))?, None, &|_| None)
    }

    #[test]
    fn an_entry_with_a_schedule_is_a_job_and_not_a_vm() {
        let file = "  backup: {image: tool, schedule: '0 3 * * *', timezone: Europe/Berlin, retries: 2, deadline: 1h, restart: always}";
        let wanted = wanted(file).unwrap();
        assert_eq!(wanted.services.iter().map(|service| service.name.as_str()).collect::<Vec<_>>(), ["web"]);
        let job = &wanted.jobs[0];
        let settings = job.job.as_ref().unwrap();
        assert_eq!(
            (job.vms[0].as_str(), settings.retries, settings.deadline_ms),
            ("backup", 2, Some(3_600_000))
        );
        assert_eq!(job.spec.restart, Restart::default());
        for (wrong, part) in [
            ("  a: {image: a, retries: 2}", "needs a `schedule`"),
            ("  a: {image: a, schedule: '@daily', replicas: 2}", "no replicas"),
            ("  a: {image: a, schedule: '@daily', volumes: ['./a:/a:copy']}", "copies of files"),
            ("  a: {image: a, schedule: '@daily', overlap: both}", "overlap"),
            ("  a: {image: a, schedule: '@daily'}\n  b: {image: b, depends_on: [a]}", "depends on the job a"),
        ] {
            let error = self::wanted(wrong).unwrap_err();
            assert!(error.message.contains(part), "{wrong}: {error}");
        }
    }
}
