//! `scale`: another number of VMs for a service of a file that was applied.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use blixard_api::application::{APP_LABEL as APP, Application};
use blixard_api::application_spec::SERVICE;
use blixard_api::endpoint;
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_manifest::values;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::error::unless;
use blixard_workflow::plan::present::Images;
use blixard_workflow::{scaling, survey};
use clap::Args;
use tokio::time::timeout;

use super::apply::{deploy, with_timeout};
use super::digests;
use crate::error::{CliError, code};
use crate::remote::context::Context;
use crate::rollout::follow::follow;
use crate::units;

/// Options of `scale`.
#[derive(Debug, Args)]
pub struct ScaleOptions {
    /// Application, if several have a service with this name
    #[arg(long, value_name = "NAME")]
    pub app: Option<String>,
    /// Longest time to wait for each VM [default: as long as it makes progress]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub timeout: Option<Duration>,
    /// Service with `replicas` in its file, and its new number of VMs
    #[arg(required = true, value_name = "SERVICE=N", value_parser = parse_scale)]
    pub services: Vec<(String, u32)>,
}

/// Reads `web=3`.
pub fn parse_scale(text: &str) -> Result<(String, u32), String> {
    let (service, count) = text.split_once('=').ok_or("SERVICE=N is needed, for example web=3")?;
    Ok((service.to_owned(), values::replicas(count)?))
}

/// `scale`. VMs that exist and stay are not changed.
pub async fn scale(context: &Context, options: &ScaleOptions) -> Result<u8, CliError> {
    let (client, project) = (&context.client, &context.project);
    let app = match &options.app {
        Some(app) => app.clone(),
        None => owner_of(context, options.services.first().map_or("", |(name, _)| name.as_str())).await?,
    };
    let mut known = client.call(endpoint::GetApplication.at((project, &app))).await?;
    loop {
        let result = Box::pin(attempt(context, options, &app, &known)).await;
        if !matches!(&result, Err(CliError::Client(error)) if error.status() == Some(409)) {
            return result;
        }
        let Some(running) = known.rollout.filter(|rollout| rollout.ended_at_ms.is_none()) else {
            return result;
        };
        let now = client.rollout(project, &app, 0, None).await?;
        if now.id != running.id {
            return result;
        }
        context.note(&format!("Waiting for the rollout of {app} that is under way."));
        // Its failure is no reason not to scale.
        let followed = timeout(options.timeout.unwrap_or(Duration::MAX), follow(context, &app, now, None));
        if followed.await.is_err() {
            return result;
        }
        known = client.call(endpoint::GetApplication.at((project, &app))).await?;
    }
}

async fn attempt(
    context: &Context,
    options: &ScaleOptions,
    app: &str,
    known: &Application,
) -> Result<u8, CliError> {
    let (client, project) = (&context.client, &context.project);
    let services: Vec<String> = options.services.iter().map(|(service, _)| service.clone()).collect();
    let images = survey::images(client, project).await?;
    let vms = survey::vms(client, project, app).await?;
    let mut wanted = Wanted::restored(scaling::wanted(known, &services, &vms, &images)?);
    digests::find_files(context, &mut wanted, Path::new(".")).await?;
    let own = [format!("{APP}={app}")];
    let balancers = unless(403, client.call(endpoint::ListServices.at([project]).labelled(&own)).await)?;
    let balancers = balancers.map(|page| page.items).unwrap_or_default();
    let wrong = |message| CliError::Usage { message, suggestion: format!("blixard ps -a -l {APP}={app}") };
    for (name, count) in &options.services {
        wanted.check_names(std::slice::from_ref(name)).map_err(wrong)?;
        for service in wanted.services.iter_mut().filter(|service| service.name == *name) {
            // The last replica keeps the address that clients have looked up.
            if *count < 2 && balancers.iter().any(|it| it.spec.labels.get(SERVICE) == Some(name)) {
                service.balancer.get_or_insert_default();
            }
            service.scale(*count).map_err(wrong)?;
        }
    }
    let mut options = RolloutOptions { services, ..with_timeout(options.timeout) };
    if known.rollout.as_ref().is_some_and(|rollout| rollout.ended_at_ms.is_none()) {
        context.note(&format!("A rollout of {app} is under way, and this command ends after it."));
    } else if scaling::stays_stopped(&wanted.spec(), &options, &vms) {
        context.note(&format!("{app} is stopped, so its new VMs are not started."));
        options.no_start = true;
    }
    deploy(context, &wanted, Goal::Scale, options, "").await
}

/// The application that has a service with this name.
async fn owner_of(context: &Context, service: &str) -> Result<String, CliError> {
    let vms = context
        .client
        .call(endpoint::ListVms.at([&context.project]).labelled(&[format!("{SERVICE}={service}")]))
        .await?
        .items;
    let mut apps: BTreeSet<String> = vms.iter().filter_map(|vm| vm.spec.labels.get(APP)).cloned().collect();
    if apps.is_empty() {
        apps = without_vms(context, service).await?;
    }
    let mut apps = apps.into_iter();
    match (apps.next(), apps.next()) {
        (Some(app), None) => Ok(app),
        (Some(one), Some(other)) => Err(CliError::Usage {
            message: format!("several applications have a service {service:?}, such as {one} and {other}"),
            suggestion: format!("blixard scale --app {one} {service}=N"),
        }),
        (None, _) => Err(CliError::Vm {
            message: format!("no file that was applied has a service {service:?}"),
            suggestion: format!("blixard ps -a; to copy a VM: blixard fork {service}"),
            code: code::NOT_FOUND,
        }),
    }
}

/// The applications whose revisions have a service with this name.
async fn without_vms(context: &Context, service: &str) -> Result<BTreeSet<String>, CliError> {
    let (client, project) = (&context.client, &context.project);
    let listed = unless(403, client.call(endpoint::ListApplications.at([project])).await)?;
    let mut found = BTreeSet::new();
    for application in listed.into_iter().flat_map(|page| page.items) {
        let known = survey::application(client, project, &application.name).await?.unwrap_or_default();
        let wanted = scaling::wanted(&known, &[service.to_owned()], &[], &Images::default());
        if wanted.is_ok_and(|(wanted, _)| wanted.service(service).is_some()) {
            found.insert(application.name);
        }
    }
    Ok(found)
}
