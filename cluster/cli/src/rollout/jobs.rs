//! Creates, changes and removes the jobs of an application.

use blixard_api::job::{CreateJob, JobView, RunPhase};
use blixard_api::{JobId, client};

use super::worker::{END_TIME, Worker};
use crate::application::job_plan::{JobPlan, compare, labels, name, without};
use crate::application::plan::PlanFlags;
use crate::application::wanted::Wanted;
use crate::error::CliError;
use crate::options::pull::PullWhen;
use crate::remote::context::Context;
use crate::remote::pull::with_image;
use crate::units::now_ms;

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

/// What has to be done to remove the jobs of the file, or `all` of the application.
///
/// # Errors
/// The node does not answer.
pub async fn removal<'a>(context: &Context, wanted: &Wanted, all: bool) -> Result<JobPlan<'a>, CliError> {
    Ok(without(wanted, &present(context, false).await?, all))
}

/// Carries out a plan.
///
/// # Errors
/// The first step that fails.
pub async fn carry_out(plan: &JobPlan<'_>, worker: &Worker<'_>) -> Result<(), CliError> {
    let (context, app) = (worker.context, &worker.wanted.name);
    let (client, project) = (&context.client, context.project.as_str());
    let is_bound = worker.wanted.together && !plan.put.is_empty();
    let node = if is_bound { worker.node().await? } else { None };
    for (job, exists) in &plan.put {
        let mut spec = job.spec.clone();
        spec.labels.extend(labels(job, app));
        if spec.placement.constraints.is_empty() {
            let node = if is_bound { node.clone() } else { worker.linked_node(job).await? };
            spec.placement.constraints.extend(node);
        }
        let request = CreateJob {
            id: JobId::from_parts(now_ms(), client::random()?),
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
    for job in &plan.removed {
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
