//! Downloads and uploads. Both stream, and wait for the slower side.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Response};
use blixard_files::{Attributes, Download, Entry, Upload};
use serde::Serialize;

use super::info::{METADATA_PREFIX, metadata};
use super::multipart::Multipart;
use super::source::Source;
use crate::error::Error;
use crate::guest::Sandbox;
use crate::guest::operations::open;

/// The beginning of the headers that have the metadata of an upload.
const METADATA_HEADER: &str = "x-metadata-";
/// Most bytes of the metadata of a file. Ext4 keeps all extended attributes in one block.
const METADATA_MAX: usize = 3 << 10;
/// Most bytes of the response to an upload of several files.
const RESPONSE_MAX: usize = 8 << 20;

/// Applies the user of the query, and returns its path.
fn query(uri: &Uri, sandbox: &mut Sandbox) -> Result<Option<String>, Error> {
    let mut path = None;
    for (name, value) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
        match &*name {
            "path" => path = Some(value.into()),
            "username" if value.is_empty() => {}
            "username" => sandbox.user = Some(value.into()),
            "signature" | "signature_expiration" => {
                return Err(Error::unsupported("signed URLs", "use `files.read` and `files.write`"));
            }
            _ => return Err(Error::unsupported(&format!("the parameter {name:.50}"), "leave it out")),
        }
    }
    Ok(path)
}

fn no_path() -> Error {
    Error::invalid("the request names no path")
}

/// The file is not compressed, because the SDKs accept gzip with each request, and it would slow them down.
pub async fn download(mut sandbox: Sandbox, uri: Uri) -> Result<Response, Error> {
    let path = query(&uri, &mut sandbox)?.ok_or_else(no_path)?;
    let file = open(&sandbox).await?.read(&path).await?;
    let length = file.length().map(|bytes| [(header::CONTENT_LENGTH, bytes)]);
    let pieces = futures::stream::try_unfold(file, |mut file: Download| async move {
        file.next().await.map(|bytes| bytes.map(|bytes| (bytes, file)))
    });
    let kind =
        [(header::CONTENT_TYPE, "application/octet-stream"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
    Ok((length, kind, Body::from_stream(pieces)).into_response())
}

/// A file in the response to an upload.
#[derive(Serialize)]
pub struct Written {
    name: String,
    r#type: &'static str,
    path: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
}

impl From<Entry> for Written {
    fn from(entry: Entry) -> Self {
        Self { name: entry.name().into(), r#type: "file", metadata: metadata(&entry), path: entry.path }
    }
}

pub async fn upload(sandbox: Sandbox, request: Request) -> Result<Json<Vec<Written>>, Error> {
    let (head, body) = request.into_parts();
    let mut source = Source::new(body);
    let written = write_all(sandbox, &head, &mut source).await;
    source.drain().await;
    written.map(Json)
}

async fn write_all(mut sandbox: Sandbox, head: &Parts, source: &mut Source) -> Result<Vec<Written>, Error> {
    let (path, attributes) = (query(&head.uri, &mut sandbox)?, attributes(&head.headers)?);
    source.decode(&head.headers)?;
    let kind = head.headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    match kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase().as_str() {
        "multipart/form-data" => {
            write_parts(&sandbox, path, &attributes, Multipart::new(source, kind)?).await
        }
        "application/octet-stream" => {
            let mut file = create(&sandbox, &path.ok_or_else(no_path)?, &attributes).await?;
            while let Some(bytes) = source.next().await? {
                file.write(&bytes).await?;
            }
            Ok(vec![file.finish().await?.into()])
        }
        _ => Err(Error::unsupported(
            "this Content-Type",
            "use multipart/form-data or application/octet-stream",
        )),
    }
}

/// Writes each part with the name `file`. Its path is that of the query, or else its file name.
async fn write_parts(
    sandbox: &Sandbox,
    path: Option<String>,
    attributes: &Attributes,
    mut form: Multipart<'_>,
) -> Result<Vec<Written>, Error> {
    let (mut all, mut response_bytes) = (vec![], 0);
    while let Some(part) = form.part().await? {
        if part.name.as_deref() != Some("file") {
            continue;
        }
        if path.is_some() && !all.is_empty() {
            return Err(Error::invalid("the request has one path and several files; the first was written"));
        }
        if response_bytes > RESPONSE_MAX {
            return Err(Error::invalid(format!(
                "the request has too many files; {} were written",
                all.len()
            )));
        }
        let path = path.clone().or(part.file_name).ok_or_else(no_path)?;
        let mut file = create(sandbox, &path, attributes).await?;
        while let Some(bytes) = form.data().await? {
            file.write(&bytes).await?;
        }
        let written = Written::from(file.finish().await?);
        response_bytes += serde_json::to_vec(&written).map_or(0, |json| json.len());
        all.push(written);
    }
    if all.is_empty() { Err(Error::invalid("the form has no part with the name \"file\"")) } else { Ok(all) }
}

async fn create(sandbox: &Sandbox, path: &str, attributes: &Attributes) -> Result<Upload, Error> {
    Ok(open(sandbox).await?.write(path, Some(attributes.clone())).await?)
}

/// The metadata in the headers. It replaces all metadata that a file had.
fn attributes(headers: &HeaderMap) -> Result<Attributes, Error> {
    let mut values = BTreeMap::<String, String>::new();
    for (name, value) in headers {
        if let Some(key) = name.as_str().strip_prefix(METADATA_HEADER) {
            let value = value.to_str().map_err(|_| Error::invalid("metadata must be printable ASCII"))?;
            values.insert(key.into(), value.into());
        }
    }
    if values.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > METADATA_MAX {
        return Err(Error::invalid(format!("the metadata has more than {METADATA_MAX} bytes")));
    }
    Ok(Attributes { prefix: METADATA_PREFIX.into(), values })
}
