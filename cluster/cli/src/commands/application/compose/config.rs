//! `compose config`: checks the files without a cluster, and prints what they mean.

use blixard_manifest::load::{Loaded, compose_model};
use blixard_manifest::model::project::Model;
use blixard_workflow::revision;
use clap::Args;

use super::project::{Files, Project, ServiceArgs};
use super::{check, images};
use crate::commands::application::apply::warn;
use crate::error::CliError;
use crate::output::results::lines;
use crate::output::{Format, Output};
use crate::remote::context::Context;

/// Options of `compose config`.
#[derive(Debug, Args)]
pub struct ConfigOptions {
    /// Print the merged compose file, as Docker does, instead of the VMs
    #[arg(long, value_name = "FORM", value_parser = ["yaml", "json"], group = "part")]
    format: Option<String>,
    /// Print only the names of the services
    #[arg(long = "services", group = "part")]
    only_services: bool,
    /// Print only the names of the volumes
    #[arg(long, group = "part")]
    volumes: bool,
    /// Print only the names of the networks
    #[arg(long, group = "part")]
    networks: bool,
    /// Print only the names of the profiles
    #[arg(long, group = "part")]
    profiles: bool,
    /// Print only the names of the images
    #[arg(long, group = "part")]
    images: bool,
    #[command(flatten)]
    named: ServiceArgs,
}

/// Lists one kind of names.
type Names = fn(&Model) -> Vec<String>;

/// `compose config`.
pub fn config(context: &Context, files: &Files, options: &ConfigOptions) -> Result<u8, CliError> {
    let (output, named) = (context.output, &options.named.services);
    let model = || {
        let mut model = compose_model(&files.file, &files.choice(named))?;
        model.select(named).map(|()| model)
    };
    let lists: [(bool, Names); 5] = [
        (options.only_services, Model::services),
        (options.volumes, Model::volumes),
        (options.networks, Model::networks),
        (options.profiles, Model::profiles),
        (options.images, Model::images),
    ];
    if let Some((_, names)) = lists.into_iter().find(|(is_asked, _)| *is_asked) {
        lines(output, &names(&model()?))?;
    } else if let Some(format) = options.format.as_deref().filter(|_| !output.quiet) {
        let model = model()?;
        checked(context, Loaded::of_model(model.clone())?.into())?;
        let (format, value) = if format == "json" {
            (Format::Json, model.to_json()?)
        } else {
            (Format::Yaml, model.to_yaml()?)
        };
        Output { format, ..output }.value(&value)?;
    } else {
        let mut project = files.read(named)?;
        project.select(named, true)?;
        let wanted = checked(context, project)?.wanted;
        if output.structured() || !output.quiet {
            let format = if output.structured() { output.format } else { Format::Yaml };
            Output { format, ..output }.value(&revision::stored(&wanted.spec()))?;
        }
    }
    Ok(0)
}

/// Makes the checks of `up` that need no cluster, and prints the warnings.
fn checked(context: &Context, mut project: Project) -> Result<Project, CliError> {
    project.complete()?;
    check::conflicts(&project.wanted)?;
    for service in &project.wanted.services {
        images::policy(&project, &service.name)?;
    }
    warn(context, &project.wanted);
    Ok(project)
}
