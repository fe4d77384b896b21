//! Lists named volumes, and waits for new ones.

use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use blixard_workflow::wait::wait_for_volume;

use super::context::Context;
use crate::error::CliError;
use crate::units;

/// Waits until the node of a volume has created it.
pub async fn until_there(context: &Context, id: &str) -> Result<NamedVolume, CliError> {
    Ok(wait_for_volume(&context.client, &context.project, id).await?)
}

/// The named volumes of the project.
pub async fn named(context: &Context, labels: &[(String, String)]) -> Result<Vec<NamedVolume>, ClientError> {
    Ok(context
        .client
        .call(endpoint::ListVolumes.at([&context.project]).labelled(&units::show_labels(labels)))
        .await?
        .items)
}

/// Says so if a VM has got another image with another disk. A view is absent if it could not be read.
pub fn note_other_image(context: &Context, before: Option<&VmView>, now: Option<&VmView>) {
    let Some((before, now)) = before.zip(now) else { return };
    let (name, old, new) = (&now.name, &before.spec.image, &now.spec.image);
    if old != new || before.image_digest != now.image_digest {
        context.output.note(&format!("{name} now has the image of this disk, {new}, instead of {old}"));
    }
}
