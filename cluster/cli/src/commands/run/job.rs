//! `run` with a schedule, retries or a deadline.

use blixard_api::JobId;
use blixard_api::endpoint;
use blixard_api::job::{CreateJob, JobSettings};
use blixard_api::placement::Restart;
use blixard_api::vm::CreateVm;

use crate::error::CliError;
use crate::job_runs::follow_run;
use crate::options::run::RunOptions;
use crate::output::results::created;
use crate::remote::context::Context;
use crate::remote::pull::with_image;

/// Creates the job that `run` asks for. One that runs once is followed until it has ended, as a VM is.
pub async fn create(
    context: &Context,
    options: &RunOptions,
    request: CreateVm,
    settings: JobSettings,
) -> Result<u8, CliError> {
    let has_schedule = settings.schedule.is_some();
    let attached = &request.attachments;
    let has_copies = request.spec.awaits_files || attached.awaits_copies() || attached.has_writable_copy();
    check(options, has_copies, has_schedule)?;
    let CreateVm { id, name, mut spec, attachments, .. } = request;
    spec.restart = Restart::default();
    let job = CreateJob { id: JobId::from_untyped(id), name, spec, attachments, settings };
    let (client, project) = (&context.client, context.project.borrowed());
    let submit = async |image: String| {
        let mut job = job.clone();
        job.spec.image = image;
        client.create_job(project, &job).await
    };
    let view = with_image(context, options.pull, options.platform.clone(), &job.spec.image, submit).await?;
    if options.detach || has_schedule {
        return created(context.output, &view, &view.name);
    }
    let result = follow_run(context, &view.name, 1, options.raw).await;
    // After a lost connection, the run may continue.
    if options.rm && matches!(result, Ok(_) | Err(CliError::Own(_))) {
        client.call(endpoint::DeleteJob.at((project, &view.name))).await?;
    }
    result
}

/// Refuses options that have no meaning for a job.
fn check(options: &RunOptions, has_copies: bool, has_schedule: bool) -> Result<(), CliError> {
    let wrong = [
        (
            options.interactive || options.tty,
            "-i and -t",
            "leave them out; blixard job logs shows its output",
        ),
        (options.settings.placement.restart.is_some(), "--restart", "use --retries N"),
        (
            has_copies,
            "a copy of a folder",
            "run the command on the host of the folder, without :copy; or use a volume: -v NAME:/PATH",
        ),
        (
            options.rm && (has_schedule || options.detach),
            "--rm",
            "leave it out; the VM of each run is removed",
        ),
    ];
    match wrong.into_iter().find(|(is_wrong, ..)| *is_wrong) {
        None => Ok(()),
        Some((_, what, instead)) => {
            Err(CliError::Usage { message: format!("a job cannot have {what}"), suggestion: instead.into() })
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::cli::{Cli, Command};

    #[test]
    fn run_creates_a_job_only_with_a_schedule_retries_or_a_deadline() {
        let parse = |words: &str| {
            let words = ["blixard", "run"].into_iter().chain(words.split(' '));
            match Cli::try_parse_from(words).map(|cli| cli.command) {
                Ok(Command::Run(run)) => Ok(run),
                other => Err(other.map(|_| ())),
            }
        };
        assert!(parse("img").unwrap().job.settings().is_none());
        let nightly = parse("--schedule @daily --timezone Europe/Berlin --overlap allow img").unwrap();
        let settings = nightly.job.settings().unwrap();
        assert_eq!((settings.schedule.as_deref(), settings.retries), (Some("@daily"), 0));
        assert!(check(&nightly, false, true).is_ok());
        assert_eq!(parse("--deadline 1h img").unwrap().job.settings().unwrap().deadline_ms, Some(3_600_000));
        assert!(parse("--timezone UTC img").is_err(), "without a schedule it has no meaning");
        for wrong in [
            "-it --retries 1 img",
            "-d --rm --retries 1 img",
            "--restart always --retries 1 img",
            "-v .:/src --deadline 1m img",
        ] {
            let options = parse(wrong).unwrap();
            let has_copies = !options.settings.mounts.folders().unwrap().is_empty();
            assert!(check(&options, has_copies, false).is_err(), "{wrong}");
        }
    }
}
