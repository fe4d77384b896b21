//! Reads a part of a compose file that is refused as a whole, for commands that create no VM from it.

use std::path::PathBuf;

use super::load::{Choice, Loaded, compose_model, load};
use super::model::project::Model;
use crate::error::ManifestError;

/// The fields that select services and name their images.
const IMAGES: [&str; 3] = ["image", "build", "depends_on"];
/// The further fields that say how VMs and jobs end, and where their data is.
const REMOVAL: [&str; 6] =
    ["container_name", "stop_grace_period", "volumes", "schedule", "x-schedule", "x-blixard"];

/// Like [`load`], for a command that needs only the name of the application and its images.
///
/// # Errors
/// That of [`load`], if even these cannot be read.
pub fn with_images(paths: &[PathBuf], choice: &Choice) -> Result<Loaded, ManifestError> {
    load(paths, choice).or_else(|error| part(compose_model(paths, choice).ok(), &IMAGES, error))
}

/// What a command needs to list, stop or remove VMs, after [`load`] has failed with this error.
///
/// # Errors
/// That error, if this part cannot be read either.
pub fn for_existing(
    paths: &[PathBuf],
    choice: &Choice,
    error: ManifestError,
) -> Result<Loaded, ManifestError> {
    part(compose_model(paths, choice).ok(), &[IMAGES.as_slice(), &REMOVAL].concat(), error)
}

fn part(whole: Option<Model>, fields: &[&str], error: ManifestError) -> Result<Loaded, ManifestError> {
    let Some(mut model) = whole.clone() else { return Err(error) };
    for node in model.active.iter_mut().map(|service| &mut service.node).chain([&mut model.document]) {
        node.retain(|field| fields.contains(&field.key.as_str()));
    }
    let Ok(mut loaded) = Loaded::of_model(model) else { return Err(error) };
    // The services may have other networks than the default one.
    loaded.wanted.networks.clear();
    for service in &mut loaded.wanted.services {
        service.refusals.push((service.line, error.to_string()));
    }
    Ok(Loaded { model: whole, ..loaded })
}
