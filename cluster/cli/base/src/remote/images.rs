//! Uploads an image, and chooses between the common images and those of the project.

use blixard_api::action::Action;
use blixard_api::client::{Client, ClientError, Upload};
use blixard_api::image::{COMMON, ImageView};
use blixard_api::{ProjectName, ProjectStr, endpoint};
use blixard_workflow::error::unless;

use super::context::Context;
use crate::error::CliError;
use crate::output::progress::Progress;
use crate::units::show_bytes;

/// Which images the user can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owners {
    /// The user may not change common images.
    Project,
    /// Both kinds.
    Both,
}

/// The owner of a new image.
pub fn owner(context: &Context, common: bool) -> &ProjectStr {
    if common { COMMON } else { &context.project }
}

/// Asks the node whether the user may take this action on common images. A try instead would use up an
/// upload, and leave a refusal in the audit log.
pub async fn owners(context: &Context, action: Action) -> Result<Owners, CliError> {
    Ok(match unless(403, context.client.call(endpoint::GetVersion.at([])).await)? {
        None => Owners::Project,
        Some(version) if version.denied.iter().any(|denied| denied == action.name()) => Owners::Project,
        Some(_) => Owners::Both,
    })
}

/// The owner of the image that a name means in the project. A change needs `newest`, because a node that lags
/// could name the common image in place of the project's new one.
pub async fn owner_of(context: &Context, name: &str, newest: bool) -> Result<ProjectName, CliError> {
    let read = |newest| context.client.image(&context.project, name, newest);
    let found = match read(newest).await {
        Err(error) if !newest && error.status() == Some(404) => read(true).await,
        found => found,
    };
    Ok(unless(403, found)?.map(|image| image.project).unwrap_or_default())
}

/// The image of a VM. Images with the same files may have different settings, so its name counts.
pub async fn of_vm(
    client: &Client,
    project: &ProjectStr,
    name: &str,
    digest: &str,
) -> Result<Option<ImageView>, ClientError> {
    match unless(404, client.image(project, name, false).await)? {
        Some(named) if named.digest == digest => Ok(Some(named)),
        _ => unless(404, client.image(project, digest, false).await),
    }
}

/// Whether a project has its own image with this name.
pub async fn is_own(context: &Context, project: &ProjectStr, name: &str) -> bool {
    context.client.image(project, name, false).await.is_ok_and(|image| image.project != COMMON)
}

/// Warns if the VMs of the project will not get this new image.
pub async fn warn_if_hidden(context: &Context, image: &ImageView) {
    if image.project == COMMON && is_own(context, &context.project, &image.name).await {
        context.output.note(&format!(
            "Warning: project {} continues to use its own image {}; replace or remove that one",
            context.project, image.name
        ));
    }
}

/// Says so if other projects keep a common image with the name of this new one.
pub async fn note_if_hiding(context: &Context, image: &ImageView) {
    if image.project != COMMON && context.client.call(endpoint::GetImage.at([&image.name])).await.is_ok() {
        context.note(&format!(
            "Other projects continue to use the common image {}. --common replaces that one.",
            image.name
        ));
    }
}

/// Imports an image, and shows how far that is.
///
/// # Errors
/// The source cannot be read, or the node refuses it.
pub async fn import_upload(
    context: &Context,
    owner: &ProjectStr,
    name: &str,
    upload: Upload,
) -> Result<ImageView, CliError> {
    let progress = Progress::start(context.output, &format!("importing {name}"));
    let counter = progress.counter(upload.length());
    let upload = upload.with_progress(move |bytes| counter.set(bytes));
    let view = context.client.import_image(owner, name, upload).await?;
    progress.finish(&format!("imported {} ({})", view.name, show_bytes(view.size_bytes)));
    Ok(view)
}
