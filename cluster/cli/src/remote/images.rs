//! Uploads an image, and chooses between the common images and those of the project.

use blixard_api::action::Action;
use blixard_api::client::Upload;
use blixard_api::image::{COMMON, ImageView, PROJECT_IMAGE_LEVEL};
use blixard_workflow::error::unless;

use super::context::Context;
use crate::error::CliError;
use crate::output::progress::Progress;
use crate::units::show_bytes;

/// Which images the user can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owners {
    /// The cluster has only common images.
    Common,
    /// The user may not change common images.
    Project,
    /// Both kinds.
    Both,
}

/// Asks the node whether projects have images, and whether the user may take this action on common ones. A
/// try instead would use up an upload, and leave a refusal in the audit log.
pub async fn owners(context: &Context, action: Action) -> Result<Owners, CliError> {
    let version = unless(403, context.client.version().await)?;
    Ok(match version.filter(|version| version.feature_level >= PROJECT_IMAGE_LEVEL) {
        None => Owners::Common,
        Some(version) if version.denied.iter().any(|denied| denied == action.name()) => Owners::Project,
        Some(_) => Owners::Both,
    })
}

/// The owner of the image that a name means in the project. A change needs `newest`, because a node that lags
/// could name the common image in place of the project's new one.
pub async fn owner_of(context: &Context, name: &str, newest: bool) -> Result<String, CliError> {
    let read = |newest| context.client.image(&context.project, name, newest);
    let found = match read(newest).await {
        Err(error) if !newest && error.status() == Some(404) => read(true).await,
        found => found,
    };
    Ok(unless(403, found)?.map(|image| image.project).unwrap_or_default())
}

/// Whether the project has its own image with this name.
pub async fn is_own(context: &Context, name: &str) -> bool {
    context.client.image(&context.project, name, false).await.is_ok_and(|image| image.project != COMMON)
}

/// Warns if the VMs of the project will not get this new image.
pub async fn warn_if_hidden(context: &Context, image: &ImageView) {
    if image.project == COMMON && is_own(context, &image.name).await {
        context.output.note(&format!(
            "Warning: project {} continues to use its own image {}; replace or remove that one",
            context.project, image.name
        ));
    }
}

/// Imports an image, and shows how far that is.
///
/// # Errors
/// The source cannot be read, or the node refuses it.
pub async fn import_upload(
    context: &Context,
    owner: &str,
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
