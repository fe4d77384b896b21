//! `compose up`, `create` and `scale`: they turn their options into a rollout.

use std::time::Duration;

use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_manifest::wanted::Wanted;
use blixard_workflow::exit::{ended, has_failed};
use blixard_workflow::survey;
use clap::Args;

use super::attach::{AttachOptions, Session};
use super::check;
use super::images::{self, ImageOptions};
use super::power::HealthOptions;
use super::project::{Files, PRUNE, Project, no_service};
use crate::commands::application::apply::{deploy, with_timeout};
use crate::commands::application::scale::parse_scale;
use crate::error::CliError;
use crate::remote::context::Context;
use crate::units;

/// Options of `compose create`, which `compose up` has too.
#[derive(Debug, Default, Args)]
pub struct CreateOptions {
    #[command(flatten)]
    images: ImageOptions,
    /// Number of VMs of a service, instead of that in the file
    #[arg(long, value_name = "SERVICE=N", value_parser = parse_scale)]
    scale: Vec<(String, u32)>,
    /// Leave out the services that the named ones depend on
    #[arg(long)]
    no_deps: bool,
    /// Remove VMs of services that are no longer in the file, and ended VMs of `compose run`
    #[arg(long)]
    remove_orphans: bool,
    /// Create VMs that have their data on their own disks again if their local files have changed
    #[arg(long)]
    recreate: bool,
    /// Create the VMs of the named services, or of all, again with fresh root layers; their volumes stay
    #[arg(long)]
    force_recreate: bool,
    /// Leave the configuration of VMs that exist as it is
    #[arg(long, conflicts_with_all = ["recreate", "force_recreate", "renew_anon_volumes"])]
    no_recreate: bool,
    /// Create the VMs again with new anonymous volumes; the old ones become kept disks
    #[arg(short = 'V', long)]
    renew_anon_volumes: bool,
    /// Change VMs with names from the file that belong to another application, and make them part of this one
    #[arg(long)]
    take_over: bool,
    /// Seconds that the guests get to shut down [default: `stop_grace_period` of the service, or 10]
    #[arg(short = 't', long, value_name = "SECONDS", value_parser = units::parse_seconds)]
    stop_timeout: Option<u32>,
    /// Longest time to wait for each VM [default: as long as it makes progress]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    timeout: Option<Duration>,
    /// Has no effect: this command asks no questions
    #[arg(short = 'y', long = "yes", hide = true)]
    _yes: bool,
    /// Names of services; those that they depend on are included
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

/// Options of `compose up`.
#[derive(Debug, Args)]
pub struct UpOptions {
    /// Return when all VMs are ready, instead of printing their output
    ///
    /// While the output is printed, Ctrl-C stops the VMs, and a second Ctrl-C kills them.
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    health: HealthOptions,
    /// Start no VM, like `compose create`
    #[arg(long, conflicts_with = "wait")]
    no_start: bool,
    #[command(flatten)]
    create: CreateOptions,
    #[command(flatten)]
    attach: AttachOptions,
}

/// Options of `compose scale`.
#[derive(Debug, Args)]
pub struct ScaleOptions {
    /// Leave out the services that the named ones depend on
    #[arg(long)]
    no_deps: bool,
    /// Service and its new number of VMs
    #[arg(required = true, value_name = "SERVICE=N", value_parser = parse_scale)]
    scale: Vec<(String, u32)>,
}

impl CreateOptions {
    /// The services that take part, after all checks that need no cluster.
    fn read(&self, files: &Files) -> Result<Project, CliError> {
        let mut project = files.read(&self.services)?;
        project.select(&self.services, !self.no_deps)?;
        for (name, count) in &self.scale {
            project.wanted.check_names(std::slice::from_ref(name)).map_err(no_service)?;
            for service in project.wanted.services.iter_mut().filter(|service| service.name == *name) {
                service.scale(*count).map_err(no_service)?;
            }
        }
        project.complete()?;
        check::conflicts(&project.wanted)?;
        Ok(project)
    }

    fn rollout(&self) -> RolloutOptions {
        RolloutOptions {
            prune: self.remove_orphans,
            recreate: self.recreate,
            force_recreate: self.force_recreate,
            no_recreate: self.no_recreate,
            renew_anonymous: self.renew_anon_volumes,
            take_over: self.take_over,
            stop_grace_ms: self.stop_timeout.map(units::seconds_in_ms),
            services: self.services.clone(),
            ..with_timeout(self.timeout)
        }
    }
}

/// `compose up`.
pub async fn up(context: &Context, files: &Files, options: UpOptions) -> Result<u8, CliError> {
    let UpOptions { detach, health, no_start, create, attach } = options;
    if no_start {
        return self::create(context, files, create).await;
    }
    let mut project = create.read(files)?;
    attach.check(&project.wanted)?;
    images::provide(context, &mut project, &create.images).await?;
    let started = Box::pin(start(context, &project.wanted, create.rollout()));
    if detach || health.wait {
        return health.after(context, project.wanted.spec(), create.timeout, started).await;
    }
    Session::new(context, &project, &attach, &create.services).follow(started, create.stop_timeout).await
}

/// `compose create`.
pub async fn create(context: &Context, files: &Files, options: CreateOptions) -> Result<u8, CliError> {
    let mut project = options.read(files)?;
    images::provide(context, &mut project, &options.images).await?;
    let rollout = RolloutOptions { no_start: true, ..options.rollout() };
    deploy(context, &project.wanted, Goal::Apply, rollout, PRUNE).await
}

/// `compose scale`. As in Docker, it also applies other changes of the file to these services.
pub async fn scale(context: &Context, files: &Files, options: ScaleOptions) -> Result<u8, CliError> {
    let ScaleOptions { no_deps, scale } = options;
    let services = scale.iter().map(|(name, _)| name.clone()).collect();
    let options = CreateOptions { scale, no_deps, services, ..CreateOptions::default() };
    let mut project = options.read(files)?;
    images::provide(context, &mut project, &options.images).await?;
    start(context, &project.wanted, options.rollout()).await
}

/// Rolls out the services, and runs those again whose work has ended.
pub async fn start(context: &Context, wanted: &Wanted, mut options: RolloutOptions) -> Result<u8, CliError> {
    let vms = survey::vms(&context.client, &context.project, &wanted.name).await?;
    for vm in vms.iter().filter(|vm| ended(vm) && !has_failed(vm)) {
        let Some(service) = wanted.services.iter().find(|it| it.vms.contains(&vm.name)) else { continue };
        match check::held_volume(context, &vm.attachments, &vms).await? {
            // It may have prepared an unshared volume for another service.
            Some((volume, holder)) => {
                context
                    .note(&format!("{} does not run again while {holder} has the volume {volume}.", vm.name));
            }
            None if options.rerun.contains(&service.name) => {}
            None => options.rerun.push(service.name.clone()),
        }
    }
    deploy(context, wanted, Goal::Apply, options, PRUNE).await
}
