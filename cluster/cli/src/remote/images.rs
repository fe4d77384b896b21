//! Uploads an image.

use blixard_api::client::Upload;
use blixard_api::image::ImageView;

use super::context::Context;
use crate::error::CliError;
use crate::output::progress::Progress;
use crate::units::show_bytes;

/// Imports an image, and shows how far that is.
///
/// # Errors
/// The source cannot be read, or the node refuses it.
pub async fn import_upload(context: &Context, name: &str, upload: Upload) -> Result<ImageView, CliError> {
    let progress = Progress::start(context.output, &format!("importing {name}"));
    let counter = progress.counter(upload.length());
    let upload = upload.with_progress(move |bytes| counter.set(bytes));
    let view = context.client.import_image(name, upload).await?;
    progress.finish(&format!("imported {} ({})", view.name, show_bytes(view.size_bytes)));
    Ok(view)
}
