//! Uploads of images and kernels.

use blixard_api::{UPLOAD_BYTES_MAX, check_name};

use crate::byte_stream::ByteStream;
use crate::errors::chain;
use crate::images::upload::upload;
use crate::images::{Import, ImportFailure, UPLOADS_MAX};
use crate::operations::error::OVER_IMAGE_QUOTA;
use crate::operations::{Api, Failure};

/// Seconds after which a client may retry an import that found no free place.
const RETRY_AFTER_S: u32 = 10;

/// Checks the name and the announced length of an upload.
pub(super) async fn check(api: &Api, name: &str, length: u64, image: bool) -> Result<(), Failure> {
    check_name(name, image).map_err(|form| Failure::field("name", "bad_format", form))?;
    if length > UPLOAD_BYTES_MAX {
        return Err(Failure::too_large(format!(
            "at most {UPLOAD_BYTES_MAX} bytes can be uploaded, {length} were announced"
        )));
    }
    api.importer.check_space(length).await.map_err(|failure| refused(&failure))
}

/// Why an import failed.
pub(in crate::operations) fn refused(failure: &ImportFailure) -> Failure {
    let text = chain(failure);
    if matches!(failure, ImportFailure::OverQuota(_)) {
        Failure::no_capacity(text).suggest(OVER_IMAGE_QUOTA)
    } else if failure.is_full_disk() {
        Failure::no_capacity(text).suggest("remove images that are no longer needed: blixard image rm NAME")
    } else if failure.is_timeout() {
        Failure::timeout(text)
    } else if failure.is_ours() {
        Failure::internal(text)
    } else {
        failure.suggestion().into_iter().fold(Failure::field("body", "bad_format", text), Failure::suggest)
    }
}

/// The refusal of an import for which there is no place.
pub(in crate::operations) fn busy(advice: &str) -> Failure {
    let text = format!("the node is already importing {UPLOADS_MAX} images or kernels, which is its limit");
    Failure::unavailable(text).suggest(advice).retry_after(RETRY_AFTER_S)
}

/// Imports the body on its own thread while it arrives. Sweeps spare the imported content as long as the
/// returned [`Import`] is held.
pub(in crate::operations) async fn import<T: Send + 'static>(
    api: &Api,
    body: ByteStream,
    read: impl FnOnce(&mut Import, &mut dyn std::io::Read) -> Result<T, ImportFailure> + Send + 'static,
) -> Result<(T, Import), Failure> {
    let place = api.importer.begin_upload().await;
    let mut import =
        place.ok_or_else(|| busy("try again when one of them has ended, or ask another node"))?;
    let (mut source, moved) = upload(body);
    // The thread owns the import. An upload that its client gives up thus keeps its place until the thread
    // has noticed.
    let made = tokio::task::spawn_blocking(move || (read(&mut import, &mut source), import));
    let (made, ()) = tokio::join!(made, moved);
    let (made, import) =
        made.map_err(|error| Failure::internal(format!("the import failed unexpectedly: {error}")))?;
    Ok((made.map_err(|failure| refused(&failure))?, import))
}
