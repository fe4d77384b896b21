//! Gives images names and removes them. Only records of the project change, even if the caller may change
//! the common ones: a client of Docker does not know that other projects use those.

use axum::Json;
use axum::extract::State;
use blixard_api::client::Upload;
use blixard_api::image::{COMMON, ImageView};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::catalog::{Catalog, Image, id, joined, repository, shown_name};
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::ids;
use crate::query::Query;

/// Bytes of an image that may wait between two connections.
const BETWEEN: usize = 256 << 10;

pub async fn tag(gateway: &Gateway, text: &str, query: &Query) -> Result<()> {
    let name = joined(query.text("repo").unwrap_or_default(), query.text("tag"))?;
    if name.digest.is_some() {
        return Err(Error::invalid("refusing to create a tag with a digest reference"));
    }
    let (client, project, name) = (gateway.client(), gateway.project(), name.name());
    let (image, _) = Catalog::read(gateway).await?.find(gateway, text).await?;
    if let Some(own) = image.records.iter().find(|record| record.project != COMMON) {
        return Ok(client.tag_image(project, &own.name, &name).await.map(drop)?);
    }
    // A name of the project needs a record of its own, which only an import creates.
    let mut archive = client.save_images(COMMON, std::slice::from_ref(&image.first.name)).await?;
    let (mut write, read) = tokio::io::duplex(BETWEEN);
    let upload = archive.length().into_iter().fold(Upload::new(read), Upload::with_length);
    let download = async move {
        while let Some(bytes) = archive.next().await? {
            // The import says why it has stopped reading.
            if write.write_all(&bytes).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    Ok(tokio::try_join!(download, client.import_image(project, &name, upload)).map(drop)?)
}

pub async fn remove(gateway: &Gateway, text: &str, query: &Query) -> Result<Vec<Value>> {
    let (image, named) = Catalog::read(gateway).await?.find(gateway, text).await?;
    let short = ids::short(image.id.trim_prefix("sha256:"));
    let mut records: Vec<_> =
        image.records.iter().filter(|record| record.project != COMMON).cloned().collect();
    if named.is_none() && text.contains('@') {
        // A registry's digest names the image only in one repository.
        let is_there = |it: &ImageView| shown_name(it).map(|name| repository(&name) == repository(text));
        let has_others = image.records.iter().any(|it| is_there(it) == Some(false));
        if has_others && image.records.iter().all(|it| is_there(it) != Some(true)) {
            return Err(Error::no_image(text));
        }
        records.retain(|it| is_there(it).unwrap_or(!has_others));
    }
    if let Some(named) = named {
        // The image goes with its last name.
        let has_others = records.iter().any(|it| it.name != named.name && shown_name(it).is_some());
        records.retain(|it| named.project != COMMON && (it.name == named.name || !has_others));
    } else if records.iter().filter_map(shown_name).count() > 1 && !query.flag("force") {
        return Err(Error::conflict(format!(
            "conflict: unable to delete {short} (must be forced) - image is referenced in multiple repositories"
        )));
    }
    if records.is_empty() {
        return Err(Error::conflict(format!(
            "conflict: unable to delete {text} - all projects use this image; to remove it for all of them: \
             blixard image rm --common {}",
            image.first.name
        )));
    }
    let mut report = vec![];
    delete(gateway, &image, &records, &mut report).await?;
    Ok(report)
}

/// Deletes records of an image, and returns whether none is left.
async fn delete(
    gateway: &Gateway,
    image: &Image,
    records: &[ImageView],
    report: &mut Vec<Value>,
) -> Result<bool> {
    for record in records {
        gateway.client().delete_image(gateway.project(), &record.name).await?;
        report.extend(shown_name(record).map(|name| json!({ "Untagged": name })));
    }
    let is_gone = records.len() == image.records.len();
    report.extend(is_gone.then(|| json!({ "Deleted": image.id })));
    Ok(is_gone)
}

pub async fn prune(State(gateway): Shared, query: Query) -> Result<Json<Value>> {
    let filters = query.filters("dangling label label! until")?;
    let (only_dangling, until_ms) = (filters.flag("dangling")?.unwrap_or(true), filters.until_ms()?);
    let unneeded = gateway.client().prune_images(gateway.project(), true, true).await?.items;
    let (mut report, mut bytes) = (vec![], 0);
    for image in Catalog::read(&gateway).await?.images {
        let is_wanted = (!only_dangling || image.records.iter().all(|record| shown_name(record).is_none()))
            && until_ms.is_none_or(|until| image.first.created_at_ms < until)
            && filters.allows_labels(&image.first.config.labels);
        let records: Vec<_> = unneeded.iter().filter(|it| is_wanted && id(it) == image.id).cloned().collect();
        match delete(&gateway, &image, &records, &mut report).await {
            Ok(true) => bytes += image.first.size_bytes,
            // Meanwhile a VM was created from it, or a user removed it.
            Err(error) if ![404, 409].contains(&error.status.as_u16()) => return Err(error),
            _ => {}
        }
    }
    Ok(Json(json!({ "ImagesDeleted": report, "SpaceReclaimed": bytes })))
}
