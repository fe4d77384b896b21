//! `compose pull` and `build`, and the `pull_policy` of the commands that create VMs.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::image::PullImage;
use blixard_manifest::names::usual_image;
use blixard_workflow::error::unless;
use clap::Args;

use super::project::{Project, ServiceArgs};
use crate::commands::application::build as builder;
use crate::commands::application::build_in_vm::Flags;
use crate::error::{CliError, code};
use crate::output::hide_progress;
use crate::output::results::change_some;
use crate::remote::context::Context;
use crate::remote::pull::{download, missing};
use crate::units::{milliseconds, now_ms, parse_duration};

/// Where the image of a service comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    Missing,
    Never,
    Build,
    /// It is pulled if the cluster's copy has at least this age.
    Refresh(Duration),
}

fn parse_policy(text: &str) -> Result<Policy, String> {
    let age = match text {
        "missing" | "if_not_present" => return Ok(Policy::Missing),
        "never" => return Ok(Policy::Never),
        "build" => return Ok(Policy::Build),
        "always" => "0",
        "daily" => "1d",
        "weekly" => "1w",
        _ => text
            .strip_prefix("every_")
            .ok_or("expected always, missing, never, build, daily, weekly or every_12h")?,
    };
    parse_duration(age).map(Policy::Refresh)
}

/// The `pull_policy` of a service.
pub fn policy(project: &Project, service: &str) -> Result<Policy, CliError> {
    let field = |name| project.field(service, &[name])?.as_text();
    let policy = match field("pull_policy").unwrap_or("missing") {
        "refresh" => parse_duration(field("pull_refresh_after").unwrap_or("0")).map(Policy::Refresh),
        other => parse_policy(other),
    };
    policy.map_err(|why| CliError::Usage {
        message: format!("services.{service}.pull_policy: {why}"),
        suggestion: "correct it, or leave it out".into(),
    })
}

/// The options for images of `compose up`, `create` and `run`.
#[derive(Debug, Default, Args)]
pub struct ImageOptions {
    /// Build images again, also those that the cluster has
    #[arg(long)]
    build: bool,
    /// Build no image
    #[arg(long, conflicts_with = "build")]
    no_build: bool,
    /// When to pull images: always, missing or never [default: `pull_policy` of the service, or missing]
    #[arg(long, value_name = "WHEN", value_parser = parse_policy)]
    pull: Option<Policy>,
    /// Show no progress
    #[arg(long)]
    quiet_pull: bool,
    /// Do not print the output of builds
    #[arg(long)]
    quiet_build: bool,
}

/// Options of `compose pull`.
#[derive(Debug, Args)]
pub struct PullOptions {
    /// Include the services that the named ones depend on
    #[arg(long)]
    include_deps: bool,
    /// Return 0 even if an image cannot be pulled
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Has no effect: images that can be built are never pulled by this command
    #[arg(long = "ignore-buildable", hide = true)]
    _ignore_buildable: bool,
    /// Which images to pull
    #[arg(long, value_name = "WHEN", default_value = "always", value_parser = ["always", "missing"])]
    policy: String,
    #[command(flatten)]
    pub named: ServiceArgs,
}

/// Options of `compose build`.
#[derive(Debug, Args)]
pub struct BuildOptions {
    /// Variable for the build
    #[arg(long, value_name = "NAME=VALUE")]
    build_arg: Vec<String>,
    /// Use no results of earlier builds
    #[arg(long)]
    no_cache: bool,
    /// Pull newer versions of base images
    #[arg(long)]
    pull: bool,
    /// SSH agent or key that the build may use
    #[arg(long, value_name = "ID[=PATH]")]
    ssh: Option<String>,
    /// Include the services that the named ones depend on
    #[arg(long)]
    with_dependencies: bool,
    #[command(flatten)]
    pub named: ServiceArgs,
}

fn request(reference: &str, always: bool) -> PullImage {
    PullImage { reference: reference.into(), always, platform: None, credentials: None }
}

/// Pulls and builds what the policies ask for. The rollout provides the images that are still missing.
pub async fn provide(
    context: &Context,
    project: &mut Project,
    options: &ImageOptions,
) -> Result<(), CliError> {
    if options.quiet_pull {
        hide_progress();
    }
    for service in &mut project.wanted.services {
        service.builds &= !options.no_build;
    }
    // Services with the same image and policy need one answer.
    let (mut builds, mut pulled, mut found) = (vec![], BTreeSet::new(), vec![]);
    for service in &project.wanted.services {
        let (image, mut policy) =
            (&service.spec.image, options.pull.unwrap_or(policy(project, &service.name)?));
        if service.builds && (options.build || policy == Policy::Build) {
            builds.push(service);
            continue;
        }
        // A registry's image with the name of a build would be that of a stranger.
        if project.field(&service.name, &["build"]).is_some()
            && *image == usual_image(&project.wanted.name, &service.name)
        {
            policy = Policy::Never;
        }
        if found.contains(&(image, policy, service.builds)) {
            continue;
        }
        let stored = async || unless(404, context.client.image(&context.project, image, false).await);
        match policy {
            Policy::Never | Policy::Build
                if !is_built(project, image) && stored().await.is_ok_and(|it| it.is_none()) =>
            {
                return Err(CliError::Vm {
                    message: format!(
                        "the cluster has no image {image:?}, and {} may not pull it",
                        service.name
                    ),
                    suggestion: format!("blixard compose build; or blixard image import FILE --name {image}"),
                    code: code::NOT_FOUND,
                });
            }
            Policy::Refresh(age) if !pulled.contains(image) => match stored().await? {
                None if service.builds => {}
                None => {
                    missing(context, image, None).await?;
                    pulled.insert(image);
                }
                Some(it) if now_ms().saturating_sub(it.created_at_ms) < milliseconds(age) => {}
                Some(_) => match download(context, request(image, true)).await {
                    Err(error) if service.builds => {
                        context.note(&format!("{image} is built, because it cannot be pulled: {error}"));
                        builds.push(service);
                        continue;
                    }
                    other => {
                        other?;
                        pulled.insert(image);
                    }
                },
            },
            _ => {}
        }
        found.push((image, policy, service.builds));
    }
    let flags = Flags { quiet: options.quiet_build, ..Flags::default() };
    builder::build(context, &project.wanted, &builds, &flags).await.map(drop)
}

/// Whether any service builds this image.
fn is_built(project: &Project, image: &str) -> bool {
    project.wanted.services.iter().any(|service| service.builds && service.spec.image == image)
}

/// `compose pull`: downloads the images that are not built, each once.
pub async fn pull(context: &Context, mut project: Project, options: &PullOptions) -> Result<u8, CliError> {
    project.select(&options.named.services, options.include_deps)?;
    let mut images = BTreeSet::new();
    for service in project.wanted.services.iter().filter(|service| !service.builds) {
        if !matches!(policy(&project, &service.name)?, Policy::Never | Policy::Build) {
            images.insert(service.spec.image.clone());
        }
    }
    let code = change_some(1, context.output, &Vec::from_iter(images), async |image| {
        Ok(download(context, request(&image, options.policy == "always")).await?.name)
    })
    .await?;
    Ok(if options.ignore_pull_failures { 0 } else { code })
}

/// `compose build`.
pub async fn build(context: &Context, mut project: Project, options: &BuildOptions) -> Result<u8, CliError> {
    project.select(&options.named.services, options.with_dependencies)?;
    let services: Vec<_> = project.wanted.services.iter().filter(|service| service.builds).collect();
    if services.is_empty() {
        context.output.note("No service has something to build.");
    }
    let flags = Flags {
        args: options.build_arg.clone(),
        no_cache: options.no_cache,
        pull: options.pull,
        quiet: context.output.quiet,
        ssh: options.ssh.clone(),
    };
    for name in builder::build(context, &project.wanted, &services, &flags).await? {
        context.output.line(&name)?;
    }
    Ok(0)
}
