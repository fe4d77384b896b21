//! Images that a compose file only says how to build. Docker or Podman on this computer builds them, and the
//! project gets a copy. Without these programs, a VM of the project builds them.

use std::io;
use std::process::{Command, Stdio};

use blixard_manifest::names::usual_image;
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::plan::present::{Images, short};

use super::build_in_vm::{self, Flags};
use super::upgrade::builds::stored_name;
use crate::error::{CliError, code};
use crate::local::upload;
use crate::remote::context::Context;
use crate::remote::{images, pull};

/// Programs that build images, the first choice first.
const PROGRAMS: [&str; 2] = ["docker", "podman"];

/// With this variable, a VM builds the images even if there is such a program.
const IN_CLUSTER: &str = "BLIXARD_BUILD_IN_CLUSTER";

/// Builds the images that the cluster lacks.
///
/// # Errors
/// An image cannot be built or imported.
pub async fn missing(context: &Context, wanted: &Wanted, images: &Images) -> Result<(), CliError> {
    let lacks = |service: &&ComposeService| {
        images.named(&stored_name(&context.project, &service.spec.image, images)).is_none()
    };
    let mut services: Vec<&ComposeService> =
        wanted.services.iter().filter(|service| service.builds).filter(lacks).collect();
    if !services.is_empty() && program().is_none() {
        for service in std::mem::take(&mut services) {
            // A registry may have an image that the file names.
            let (image, usual) = (&service.spec.image, usual_image(&wanted.name, &service.name));
            if *image == usual {
                services.push(service);
            } else if let Err(error) = pull::unless_known(context, image).await {
                context.note(&format!("Building {image}, because {error}"));
                services.push(service);
            }
        }
    }
    build(context, wanted, &services, &Flags::default()).await.map(drop)
}

/// Builds the images of these services, and imports them. Returns their names.
///
/// # Errors
/// A build or an import fails.
pub async fn build(
    context: &Context,
    wanted: &Wanted,
    services: &[&ComposeService],
    flags: &Flags,
) -> Result<Vec<String>, CliError> {
    if services.is_empty() {
        return Ok(vec![]);
    }
    let Some(program) = program() else {
        return build_in_vm::build(context, wanted, services, flags).await;
    };
    let recipe = &wanted.recipe;
    let mut command = Command::new(program);
    command.arg("compose");
    for file in &recipe.files {
        command.arg("--file").arg(file);
    }
    command.args(["--project-name", &wanted.name]);
    if let Some(folder) = &recipe.project_directory {
        command.arg("--project-directory").arg(folder);
    }
    for file in &recipe.env_files {
        command.arg("--env-file").arg(file);
    }
    for profile in &recipe.profiles {
        command.args(["--profile", profile]);
    }
    command.arg("build").args(flags.words()).arg("--").args(services.iter().map(|service| &service.name));
    let ended = command.stdin(Stdio::null()).stdout(io::stderr()).status();
    let ended = ended.map_err(|error| CliError::local(format!("cannot run {program}"), error))?;
    if !ended.success() {
        return Err(CliError::Vm {
            message: format!("`{program} compose build` has failed"),
            suggestion: "see its messages above".into(),
            code: code::ERROR,
        });
    }
    let mut built = vec![];
    for service in services {
        let name = short(&service.spec.image);
        let archive = saved(program, service.spec.image.clone()).await;
        let archive =
            archive.map_err(|error| CliError::local(format!("cannot read the image {name}"), error))?;
        images::import_upload(context, &context.project, &name, archive).await?;
        built.push(name);
    }
    Ok(built)
}

fn program() -> Option<&'static str> {
    if std::env::var_os(IN_CLUSTER).is_some_and(|value| value == "1") {
        return None;
    }
    let has_compose = |program: &&&str| {
        let mut command = Command::new(program);
        command.args(["compose", "version"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    PROGRAMS.iter().find(has_compose).copied()
}

/// An archive of an image, once the program has begun to write it.
async fn saved(program: &'static str, image: String) -> io::Result<blixard_api::client::Upload> {
    upload::begun(upload::piped(move |out| {
        let mut child = Command::new(program)
            .args(["save", "--", &image])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let copied = child.stdout.take().map(|mut archive| io::copy(&mut archive, out));
        let ended = child.wait()?;
        copied.transpose()?;
        if ended.success() {
            Ok(())
        } else {
            Err(io::Error::other(format!("`{program} save {image}` has failed")))
        }
    }))
    .await
}
