//! Images from and to archives, and from containers.

use std::io::{self, Read, Write};
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use blixard_api::image::ImageConfig;
use blixard_api::platform::amd64_level;
use blixard_cli_base::local::upload;
use blixard_cli_base::remote::commit::change::{self, Change};
use blixard_cli_base::remote::commit::{Commit, Wanted, settings};
use blixard_images::Decoder;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;

use super::catalog::{Catalog, id, joined, shown_name, untagged};
use crate::boot::Booted;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::fields::Fields;
use crate::gateway::{Gateway, Shared};
use crate::pipe::{self, Incoming, JSON, TAR, on_thread};
use crate::query::Query;

/// Most bytes of `manifest.json` that are read.
const MANIFEST_BYTES_MAX: u64 = 1 << 20;

pub async fn save(gateway: &Gateway, texts: Vec<String>) -> Result<Response> {
    let (catalog, mut names) = (Catalog::read(gateway).await?, vec![]);
    for text in &texts {
        let (image, named) = catalog.find(gateway, text).await?;
        names.push(named.unwrap_or(image.first).name);
    }
    let mut archive = gateway.client().save_images(gateway.project(), &names).await?;
    Ok(pipe::respond(TAR, async move |pipe| {
        while let Some(bytes) = archive.next().await? {
            pipe.send(bytes).await.ok();
        }
        Ok(())
    }))
}

/// An archive has its names at its end, so the image gets them after the import.
pub async fn load(State(gateway): Shared, body: Body) -> Result<Response> {
    let (input, (tell, names)) = (Incoming::new(body, gateway.limits.upload().await?), oneshot::channel());
    let upload = upload::produced(move |out| {
        let mut copied = Tee(Decoder::new(input)?, out);
        // The node explains what is wrong with an archive.
        tell.send(tags(&mut copied).unwrap_or_default()).ok();
        io::copy(&mut copied, &mut io::sink()).map(drop)
    });
    let loaded = async {
        let (client, project) = (gateway.client(), gateway.project());
        let image = client.import_image(project, &untagged()?, upload).await?;
        let mut lines = vec![];
        for name in names.await.unwrap_or_default() {
            let named = client.tag_image(project, &image.name, &name).await?;
            lines.extend(shown_name(&named).map(|name| format!("Loaded image: {name}\n")));
        }
        if lines.is_empty() {
            return Ok(vec![format!("Loaded image ID: {}\n", id(&image))]);
        }
        client.delete_image(project, &image.name).await?;
        Ok::<_, Error>(lines)
    };
    let loaded = loaded.await;
    if let Some(error) = loaded.as_ref().err().filter(|error| error.status == StatusCode::FORBIDDEN) {
        return Err(error.clone());
    }
    Ok(pipe::respond(JSON, async move |pipe| {
        match loaded {
            Ok(lines) => {
                for line in lines {
                    pipe.line(json!({ "stream": line })).await;
                }
            }
            Err(error) => pipe.error_line(&error).await,
        }
        Ok(())
    }))
}

/// Writes what is read.
struct Tee<'a, R>(R, &'a mut dyn Write);

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        self.1.write_all(buffer.get(..length).unwrap_or_default()).map(|()| length)
    }
}

/// The names in a docker archive. The node takes only archives with one image.
fn tags(archive: impl Read) -> io::Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Listed {
        #[serde(rename = "RepoTags")]
        tags: Option<Vec<String>>,
    }
    // Unlike the crate `tar`, this reader limits the memory for long names.
    let mut reader = blixard_copy::read::Reader::new(archive);
    while let Some(entry) = reader.next_entry()? {
        if entry.path.trim_prefix(b"./") == b"manifest.json" && entry.size <= MANIFEST_BYTES_MAX {
            let (mut text, mut buffer) = (vec![], [0; 4096]);
            while let length @ 1.. = reader.read(&mut buffer)? {
                text.extend(buffer.iter().take(length));
            }
            let listed: Vec<Listed> = serde_json::from_slice(&text)?;
            return Ok(listed.into_iter().filter_map(|image| image.tags).flatten().collect());
        }
    }
    Ok(vec![])
}

/// The name of a new image.
fn new_name(query: &Query) -> Result<String> {
    query.text("repo").map_or_else(untagged, |repo| Ok(joined(repo, query.text("tag"))?.name()))
}

fn changes(query: &Query) -> Result<Vec<Change>> {
    let read = |line: &str| line.parse().map_err(|why| Error::invalid(format!("changes: {why}")));
    query.all("changes").flat_map(str::lines).filter(|line| !line.trim().is_empty()).map(read).collect()
}

/// `docker import`.
pub async fn import(gateway: Arc<Gateway>, query: &Query, body: Body) -> Result<Response> {
    if query.text("fromSrc") != Some("-") {
        return Err(Error::invalid("fromSrc: Blixard imports only the body of the request, which is -"));
    }
    if let Some(platform) = query.text("platform").filter(|it| *it != "linux" && amd64_level(it) != Some(1)) {
        return Err(Error::invalid(format!("invalid platform {platform}: only linux/amd64 is possible")));
    }
    let (name, mut config) = (new_name(query)?, ImageConfig::default());
    change::apply(&changes(query)?, &mut config)?;
    let first = blixard_images::config_entry(&settings::for_import(config));
    let input = Incoming::new(body, gateway.limits.upload().await?);
    let upload = upload::produced(move |out| {
        io::copy(&mut first.as_slice().chain(Decoder::new(input)?), out).map(drop)
    });
    let image = gateway.client().import_image(gateway.project(), &name, upload).await?;
    Ok(([("content-type", JSON)], format!("{}\n", json!({ "status": id(&image) }))).into_response())
}

pub async fn commit(
    State(gateway): Shared,
    query: Query,
    crate::body::Body(config, _place): crate::body::Body<Map<String, Value>>,
) -> Result<Response> {
    Fields::new(config).finish()?;
    let (name, changes) = (new_name(&query)?, changes(&query)?);
    let container = Container::find(&gateway, query.text("container").unwrap_or_default()).await?;
    let image = on_thread(async move || {
        let (author, message) = (query.text("author"), query.text("comment"));
        let no_pause = query.text("pause").is_some() && !query.flag("pause");
        let wanted = Wanted { changes: &changes, author, message, no_pause };
        let import = async |booted: &Booted| -> Result<_> {
            let commit = Commit::prepare(&gateway.context, &booted.container.vm, wanted).await?;
            Ok(commit.import(&gateway.context, gateway.project(), &name).await?)
        };
        let booted = Booted::new(Arc::clone(&gateway), container).await?;
        match import(&booted).await {
            Err(error) => import(&booted.again(error).await?).await,
            done => done,
        }
    });
    Ok((StatusCode::CREATED, Json(json!({ "Id": id(&image.await?) }))).into_response())
}
