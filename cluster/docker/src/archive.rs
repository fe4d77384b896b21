//! The files of a container as tar archives.

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blixard_cli_base::error::CliError;
use blixard_cli_base::output::progress::Progress;
use blixard_cli_base::remote::guest::explain;
use blixard_cli_base::remote::transfer::{self, Count};
use blixard_copy::place::Mode;
use blixard_copy::program::{NAME, ROOT_WORD, Request};
use blixard_files::{Entry, FailureKind, Guest, Kind};
use serde_json::json;

use crate::boot::Booted;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::images::catalog::Catalog;
use crate::pipe::{self, Incoming, TAR, on_thread};
use crate::query::Query;

const STAT: &str = "x-docker-container-path-stat";

pub fn routes() -> Router<Arc<Gateway>> {
    let changes = async || Error::not_served("Blixard does not list the changed files of a container");
    Router::new()
        .route("/containers/{name}/archive", get(read).head(describe).put(write))
        .route("/containers/{name}/export", get(export))
        .route("/containers/{name}/changes", get(changes))
}

/// Refuses a copy that needs a volume with which a running VM has kept this one from booting.
fn check_volumes(booted: &Booted, needs: impl Fn(&str) -> bool) -> Result<()> {
    booted.container.record.waiting_mounts.iter().find(|mount| needs(&mount.path)).map_or(Ok(()), |mount| {
        Err(Error::conflict(format!(
            "a running VM has the volume {}; stop it before this copy",
            mount.volume
        )))
    })
}

/// The container of a request, its path from the root, and what is there.
async fn find(gateway: Arc<Gateway>, name: &str, query: &Query) -> Result<(Booted, String, Entry)> {
    let given = query.text("path").ok_or_else(|| Error::invalid("bad parameter: path cannot be empty"))?;
    let (path, container) =
        (format!("/{}", given.trim_start_matches('/')), Container::find(&gateway, name).await?);
    let mut booted = Booted::new(gateway, container).await?;
    check_volumes(&booted, |mount| std::path::Path::new(&path).starts_with(mount))?;
    let entry = match entry(&booted, &path, name).await {
        Ok(entry) => entry,
        Err(error) => {
            booted = booted.again(error).await?;
            entry(&booted, &path, name).await?
        }
    };
    Ok((booted, path, entry))
}

async fn entry(booted: &Booted, path: &str, container: &str) -> Result<Entry> {
    Guest::new(booted.stream().await?, "0").stat(path).await.map_err(|error| match error.kind() {
        Some(FailureKind::NotFound | FailureKind::NotFolder) => {
            Error::not_found(format!("Could not find the file {path} in container {container}"))
        }
        _ => explain(&booted.container.vm.name, &error).into(),
    })
}

/// The header that describes a file. Its mode has the bits of Go's `fs.FileMode`.
fn stat(entry: &Entry) -> [(&'static str, String); 1] {
    let kind: u32 = match entry.kind {
        Kind::File => 0,
        Kind::Folder => 1 << 31,
        Kind::Link => 1 << 27,
        Kind::Other => 1 << 19,
    };
    let special = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
    let special: u32 = special.iter().filter(|(bit, _)| entry.mode & bit != 0).map(|(_, go)| go).sum();
    let stat = json!({
        "name": entry.name(), "size": entry.bytes, "mode": kind | special | (entry.mode & 0o777),
        "mtime": blixard_api::moment::show(entry.modified_ms.try_into().unwrap_or(0)),
        "linkTarget": entry.link.as_ref().map_or("", |link| &link.target),
    });
    [(STAT, BASE64_STANDARD.encode(stat.to_string()))]
}

async fn describe(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<Response> {
    let (_booted, _, entry) = find(gateway, &name, &query).await?;
    Ok((stat(&entry), [(CONTENT_TYPE, TAR)]).into_response())
}

async fn read(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<Response> {
    let (booted, path, entry) = find(gateway, &name, &query).await?;
    check_volumes(&booted, |mount| std::path::Path::new(mount).starts_with(&path))?;
    let response = send(booted, Request::Send { path: path.into(), follows: false }.to_args()).await?;
    Ok((stat(&entry), response).into_response())
}

async fn export(State(gateway): Shared, Path(name): Path<String>) -> Result<Response> {
    let container = Container::find(&gateway, &name).await?;
    send(Booted::new(gateway, container).await?, vec![NAME.into(), ROOT_WORD.into()]).await
}

/// Answers with what init's program writes.
async fn send(booted: Booted, args: Vec<String>) -> Result<Response> {
    let stream = booted.stream().await?;
    Ok(pipe::respond(TAR, |pipe| {
        on_thread(async move || {
            let take = async |bytes: &[u8]| pipe.send(bytes.to_vec()).await;
            let vm = booted.container.at(&booted.gateway);
            Ok(transfer::run_with(vm, stream, (args, "copy files"), None::<tokio::io::Empty>, take).await?)
        })
    }))
}

/// Without a user, Docker too keeps the owners of an archive.
async fn has_user(booted: &Booted) -> Result<bool> {
    let (vm, catalog) = (&booted.container.vm, Catalog::read(&booted.gateway).await?);
    let id = catalog.id_of(vm);
    let of_image = catalog.images.iter().find(|it| it.id == id).map(|it| &it.first.config.user);
    Ok(vm.spec.user.as_ref().or(of_image).is_some_and(|user| !user.is_empty()))
}

/// Init never replaces a folder with a file or the reverse, as `noOverwriteDirNonDir` asks.
async fn write(State(gateway): Shared, Path(name): Path<String>, query: Query, body: Body) -> Result<()> {
    let input = Incoming::new(body, gateway.limits.upload().await?);
    let (booted, path, entry) = find(gateway, &name, &query).await?;
    if entry.final_kind() != Kind::Folder {
        return Err(Error::invalid("extraction point is not a directory"));
    }
    if query.flag("copyUIDGID") && has_user(&booted).await? {
        return Err(Error::invalid("copyUIDGID: files cannot go to the container's user; leave out -a"));
    }
    let stream = booted.stream().await?;
    on_thread(async move || {
        let failed = |error| CliError::local("cannot read the archive", error);
        let source = move |out: &mut dyn io::Write| {
            io::copy(&mut blixard_images::Decoder::new(input).map_err(failed)?, out).map(drop).map_err(failed)
        };
        let request = Request::Receive { path: path.into(), mode: Mode::Extract, keeps_owners: true };
        let progress = Progress::start(booted.gateway.context.output, "");
        let vm = booted.container.at(&booted.gateway);
        Ok(transfer::send(vm, stream, &request, Count::new(&progress), source).await?)
    })
    .await
}
