//! Images that a compose file only says how to build. Docker or Podman on this computer builds them, and the
//! cluster gets a copy.

use std::io;
use std::process::{Command, Stdio};

use blixard_workflow::plan::present::{Images, short};

use crate::error::{CliError, code};
use crate::local::upload;
use crate::manifest::names::usual_image;
use crate::manifest::wanted::{Service, Wanted};
use crate::remote::context::Context;
use crate::remote::images;

/// Programs that build images, the first choice first.
const PROGRAMS: [&str; 2] = ["docker", "podman"];

/// Builds the images that the cluster lacks, or with `all` every image that can be built. Returns whether it
/// has built any.
///
/// # Errors
/// An image cannot be built or imported.
pub async fn missing(
    context: &Context,
    wanted: &Wanted,
    images: &Images,
    all: bool,
) -> Result<bool, CliError> {
    let lacks = |service: &&Service| all || images.named(&service.spec.image).is_none();
    let mut services: Vec<&Service> =
        wanted.services.iter().filter(|service| service.builds).filter(lacks).collect();
    if !all && !services.is_empty() && program().is_none() {
        // The registry may have the others.
        services.retain(|service| service.spec.image == usual_image(&wanted.name, &service.name));
    }
    Ok(!build(context, wanted, &services).await?.is_empty())
}

/// Builds the images of these services, and imports them. Returns their names.
///
/// # Errors
/// There is no program for that, or it fails.
pub async fn build(
    context: &Context,
    wanted: &Wanted,
    services: &[&Service],
) -> Result<Vec<String>, CliError> {
    if services.is_empty() {
        return Ok(vec![]);
    }
    let Some(program) = program() else {
        return Err(CliError::Usage {
            message:
                "images are built by `docker compose` or `podman compose`, and this computer has neither"
                    .into(),
            suggestion:
                "install one, or build elsewhere: docker save IMAGE | blixard image import - --name IMAGE"
                    .into(),
        });
    };
    let recipe = &wanted.recipe;
    let mut command = Command::new(program);
    command.arg("compose");
    for file in &recipe.files {
        command.arg("--file").arg(file);
    }
    command.args(["--project-name", &wanted.name]);
    if let Some(file) = &recipe.env_file {
        command.arg("--env-file").arg(file);
    }
    for profile in &recipe.profiles {
        command.args(["--profile", profile]);
    }
    command.args(["build", "--"]).args(services.iter().map(|service| &service.name));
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
        images::import_upload(context, &name, archive).await?;
        built.push(name);
    }
    Ok(built)
}

fn program() -> Option<&'static str> {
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
