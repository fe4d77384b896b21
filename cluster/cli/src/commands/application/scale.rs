//! `scale`: another number of VMs for a service of a file that was applied.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clap::Args;

use super::carry_out::{Worker, present};
use super::plan::{Action, Plan, PlanFlags, plan};
use super::wanted::{APP, SERVICE};
use super::{history, kept, owner, values};
use crate::Context;
use crate::error::{CliError, code};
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
    let names: Vec<&str> = options.services.iter().map(|(service, _)| service.as_str()).collect();
    let app = match &options.app {
        Some(app) => app.clone(),
        None => owner_of(context, names.first().copied().unwrap_or_default()).await?,
    };
    let mut wanted = history::newest(context, &app, Path::new(".")).await?;
    let wrong = |message| CliError::Usage { message, suggestion: format!("blixard ps -a -l {APP}={app}") };
    for (name, count) in &options.services {
        wanted.check_names(std::slice::from_ref(name)).map_err(wrong)?;
        for service in wanted.services.iter_mut().filter(|service| service.name == *name) {
            service.scale(*count).map_err(wrong)?;
        }
    }
    let mut present = present(context, &wanted).await?;
    owner::check(context, &wanted, &mut present, false).await?;
    let all = plan(&wanted, &present, PlanFlags::default());
    let mut changes = Plan::default();
    for (service, mut steps) in all.services {
        steps.retain(|step| matches!(step.action, Action::Create));
        if names.contains(&service.name.as_str()) && !steps.is_empty() {
            changes.services.push((service, steps));
        }
    }
    let is_meant = |service: &String| names.contains(&service.as_str());
    changes.removed =
        all.removed.into_iter().filter(|vm| vm.spec.labels.get(SERVICE).is_some_and(is_meant)).collect();
    if changes.is_empty() {
        context.output.note("There is nothing to change.");
        return Ok(0);
    }
    let keeping = kept::decide(context, &wanted, &changes).await?;
    history::keep(context, &wanted, false).await?;
    let worker = Worker { context, wanted: &wanted, timeout: options.timeout };
    worker.carry_out(&changes, &keeping).await?;
    history::keep(context, &wanted, true).await?;
    worker.warn_if_apart().await?;
    Ok(0)
}

/// The application that has a service with this name.
async fn owner_of(context: &Context, service: &str) -> Result<String, CliError> {
    let vms = context.client.list_vms(&context.project, &[format!("{SERVICE}={service}")]).await?.items;
    let apps: BTreeSet<&String> = vms.iter().filter_map(|vm| vm.spec.labels.get(APP)).collect();
    let mut apps = apps.into_iter();
    match (apps.next(), apps.next()) {
        (Some(app), None) => Ok(app.clone()),
        (Some(one), Some(other)) => Err(CliError::Usage {
            message: format!("several applications have a service {service:?}, such as {one} and {other}"),
            suggestion: format!("blixard scale --app {one} {service}=N"),
        }),
        (None, _) => Err(CliError::Vm {
            message: format!("no VM belongs to a service {service:?} of a file that was applied"),
            suggestion: format!("with --app NAME if it has no VMs now; to copy a VM: blixard fork {service}"),
            code: code::NOT_FOUND,
        }),
    }
}
