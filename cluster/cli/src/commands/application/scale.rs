//! `scale`: another number of VMs for a service of a file that was applied.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use blixard_api::application::APP_LABEL as APP;
use blixard_api::application_spec::SERVICE;
use blixard_api::endpoint;
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_manifest::values;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::plan::balancers;
use clap::Args;

use super::apply::{deploy, with_timeout};
use super::digests;
use crate::error::{CliError, code};
use crate::remote::context::Context;
use crate::rollout::history;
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
    let services: Vec<String> = options.services.iter().map(|(service, _)| service.clone()).collect();
    let app = match &options.app {
        Some(app) => app.clone(),
        None => owner_of(context, services.first().map_or("", String::as_str)).await?,
    };
    let mut wanted = Wanted::restored(history::newest(context, &app).await?);
    digests::find_files(context, &mut wanted, Path::new(".")).await?;
    let wrong = |message| CliError::Usage { message, suggestion: format!("blixard ps -a -l {APP}={app}") };
    for (name, count) in &options.services {
        wanted.check_names(std::slice::from_ref(name)).map_err(wrong)?;
        for service in wanted.services.iter_mut().filter(|service| service.name == *name) {
            // The last replica keeps the address that clients have looked up.
            if *count < 2 {
                service.balancer = balancers::settings(&service.base);
            }
            service.scale(*count).map_err(wrong)?;
        }
    }
    let options = RolloutOptions { services, ..with_timeout(options.timeout) };
    deploy(context, &wanted, Goal::Scale, options, "").await
}

/// The application that has a service with this name.
async fn owner_of(context: &Context, service: &str) -> Result<String, CliError> {
    let vms = context
        .client
        .call(endpoint::ListVms.at([&context.project]).labelled(&[format!("{SERVICE}={service}")]))
        .await?
        .items;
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
