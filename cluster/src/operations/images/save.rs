//! Archives of images, for other programs and other clusters.

use std::io;
use std::time::Duration;

use blixard_agent_api::BlobRef;
use blixard_policy::Action;
use futures::stream;

use crate::byte_stream::ByteStream;
use crate::errors::chain;
use crate::images::save::{Save, SaveFailure};
use crate::operations::progress::Step;
use crate::operations::{Api, Context, Failure, Replied, Reply};
use crate::state::Refusal;

/// Most names in one request.
const NAMES_MAX: usize = 100;
/// How long a request waits until others have ended.
const PLACE_TIME_MAX: Duration = Duration::from_secs(30);
/// Seconds after which a client may ask again.
const RETRY_AFTER_S: u32 = 10;

pub(super) async fn save(cx: &Context, names: Vec<String>) -> Replied<ByteStream> {
    let api = &cx.api;
    if names.is_empty() || names.len() > NAMES_MAX {
        let text = format!("must be given 1 to {NAMES_MAX} times");
        return Err(Failure::field("name", "required", text));
    }
    let mut images = vec![];
    for name in &names {
        let found = api.usable_image(&cx.project, name).await?;
        let image = found.ok_or_else(|| Refusal::NoImage(name.clone()))?;
        if image.project != cx.project {
            cx.caller.need(Action::ImageSave)?;
        }
        images.push(image);
    }
    // Before a place is taken, so that a slow transfer between nodes does not occupy one.
    for image in &images {
        fetch(api, image.blob).await?;
    }
    let place = tokio::time::timeout(PLACE_TIME_MAX, api.importer.begin_save()).await.ok().flatten();
    let place = place.ok_or_else(|| {
        Failure::unavailable("the node already sends as many images as it can")
            .suggest("try again later, or ask another node")
            .retry_after(RETRY_AFTER_S)
    })?;
    let blobs = api.importer.blobs().clone();
    let opened = tokio::task::spawn_blocking(move || Save::of(&images, &blobs, place)).await;
    let failed = |error: &SaveFailure| {
        let text = format!("cannot save the image: {}", chain(error));
        match error {
            // The agent has it, and does not answer.
            SaveFailure::Missing(_) => {
                Failure::unavailable(text).suggest("look for the reason: blixard doctor")
            }
            SaveFailure::Archive(_) => Failure::internal(text),
        }
    };
    let save =
        opened.map_err(|error| Failure::internal(error.to_string()))?.map_err(|error| failed(&error))?;
    let bytes = save.bytes();
    let parts = stream::unfold(save.begin(), |mut parts| async move { Some((parts.recv().await?, parts)) });
    Ok(Reply::new(ByteStream::sized(parts, Some(bytes))))
}

/// Gets the content of an image from another node if this one does not have it.
pub(in crate::operations) async fn fetch(api: &Api, blob: BlobRef) -> Result<(), Failure> {
    let blobs = api.importer.blobs();
    if blobs.has(blob.digest) {
        return Ok(());
    }
    let _step = api.controls.progress.enter(Step::FetchImage);
    let _turn = api.importer.begin_fetch().await;
    // Another request may have fetched it meanwhile.
    if blobs.has(blob.digest) {
        return Ok(());
    }
    let fetched = api.controls.progress.transfer(api.transfers.fetch_content(blob, blobs)).await;
    fetched.map_err(|error| match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            Failure::no_capacity(format!("this node has no room for the content of the image: {error}"))
                .suggest("remove images that are no longer needed: blixard image rm NAME")
        }
        _ => Failure::unavailable(format!("no node that answers can send the content of the image: {error}"))
            .suggest("look for nodes that are down: blixard node ls"),
    })
}
