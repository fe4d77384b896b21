//! Removes an application.

use blixard_api::project::Quota;

use super::reconcile::note_kept;
use super::worker::{Worker, note};
use super::{jobs, kept};
use crate::application::plan::{Plan, removal};
use crate::application::wanted::{APP, Wanted};
use crate::error::CliError;
use crate::output::results::report_errors;
use crate::remote::context::Context;

/// The volumes of the file that were created for the application. Others may have the data of somebody else.
async fn own_volumes<'a>(context: &Context, wanted: &'a Wanted) -> Result<Vec<&'a str>, CliError> {
    if wanted.volumes.is_empty() {
        return Ok(vec![]);
    }
    let present = match context.client.list_named_volumes(&context.project, &[]).await {
        // An older cluster has no volumes.
        Err(error) if error.status() == Some(404) => vec![],
        other => other?.items,
    };
    let mut own = vec![];
    for name in wanted.volumes.iter().map(|volume| volume.name.as_str()) {
        let Some(volume) = present.iter().find(|volume| volume.name == name) else { continue };
        let app = volume.labels.get(APP);
        if app == Some(&wanted.name) {
            own.push(name);
            continue;
        }
        let owner = app.map_or_else(|| "no application".to_owned(), |app| format!("the application {app:?}"));
        let remove = format!("blixard volume rm -p {} {name}", context.project);
        note(context, &format!("Kept, because it belongs to {owner}: the volume {name} ({remove})"));
    }
    Ok(own)
}

/// Removes the VMs of an application, then its networks, and its volumes if that is asked for.
pub async fn remove(
    context: &Context,
    wanted: &Wanted,
    volumes: bool,
    all: bool,
    prune: &str,
) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.as_str());
    let present = client.list_vms(project, &[format!("{APP}={}", wanted.name)]).await?;
    let plan = Plan { deletes_volumes: volumes, ..removal(wanted, &present.items, all) };
    let keeping = kept::decide(context, wanted, &plan).await?;
    let jobs = jobs::removal(context, wanted, all).await?;
    note_kept(context, &plan, &jobs, prune);
    let worker = Worker { context, wanted, timeout: None };
    jobs::carry_out(&jobs, &worker).await?;
    worker.carry_out(&plan, &keeping).await?;
    let gone = |result: Result<(), blixard_api::client::ClientError>| match result {
        Err(error) if error.status() == Some(404) => Ok(false),
        other => other.map(|()| true).map_err(CliError::from),
    };
    let mut results = vec![];
    for network in &wanted.networks {
        let removed = match client.delete_network(project, &network.name).await {
            // Forks and VMs that were kept may be in it.
            Err(error) if error.status() == Some(409) => {
                note(context, &format!("Kept, because other VMs use it: the network {}", network.name));
                Ok(false)
            }
            other => gone(other),
        };
        results.push(removed.map(|removed| removed.then_some(("removed network", network.name.as_str()))));
    }
    let own_volumes = if volumes { own_volumes(context, wanted).await? } else { vec![] };
    for volume in own_volumes {
        let removed = gone(client.delete_named_volume(project, volume, false).await.map(drop));
        results.push(removed.map(|removed| removed.then_some(("removed volume", volume))));
    }
    if wanted.quota.is_some() {
        let removed = client.set_quota(project, &Quota::default()).await;
        results.push(removed.map(|_| Some(("removed quota of", project))).map_err(CliError::from));
    }
    if plan.left.is_empty() && jobs.left.is_empty() {
        let forgotten = client.forget_application(project, &wanted.name).await;
        // An older cluster has kept nothing.
        results
            .extend(forgotten.err().filter(|error| error.refusal().is_none()).map(|error| Err(error.into())));
    }
    let (removed, code) = report_errors(context.output, results);
    for (what, name) in removed.into_iter().flatten() {
        worker.say(what, name)?;
    }
    Ok(code)
}
