//! What clients ask about the engine itself.

use std::sync::Arc;

use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Json, Router};
use blixard_api::client::now_ms;
use blixard_api::{endpoint, moment};
use serde_json::{Value, json};

use crate::container::{Container, State as Of};
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::images::catalog::Catalog;
use crate::images::views;
use crate::version::Version;
use crate::{containers, ids, volumes};

/// Clients conclude from this what the engine can do, so it begins with the release of Docker that has the
/// same version of the API.
const ENGINE: &str = concat!("25.0.0+blixard.", env!("CARGO_PKG_VERSION"));

pub fn routes() -> Router<Arc<Gateway>> {
    Router::new()
        .route("/_ping", get(ping))
        .route("/version", get(version))
        .route("/info", get(info))
        .route("/system/df", get(disk_use))
        // `docker inspect` asks for each kind of object, and goes on only after 404.
        .route("/plugins/{name}/json", get(async || Error::not_found("there are no plugins")))
        .route("/auth", post(login))
}

async fn ping() -> impl IntoResponse {
    // Version 1 is the classic build.
    ([("builder-version", "1"), ("swarm", "inactive"), ("cache-control", "no-store")], "OK")
}

async fn version(State(gateway): Shared) -> Result<Json<Value>> {
    let node = gateway.client().call(endpoint::GetVersion.at([])).await?;
    let (newest, oldest) = (Version::NEWEST.to_string(), Version::OLDEST.to_string());
    let mut all = json!({ "ApiVersion": newest, "MinAPIVersion": oldest, "Os": "linux", "Arch": "amd64" });
    let components = json!([
        { "Name": "Engine", "Version": ENGINE, "Details": all },
        { "Name": "Blixard node", "Version": node.version },
    ]);
    let more = json!({
        "Platform": { "Name": "Blixard" }, "Version": ENGINE, "Components": components,
        "GitCommit": "", "GoVersion": "", "KernelVersion": "",
    });
    blixard_api::update::merge(&mut all, more);
    Ok(Json(all))
}

async fn info(State(gateway): Shared) -> Result<Json<Value>> {
    let (client, project) = (gateway.client(), gateway.project());
    let (node, images) =
        (client.call(endpoint::GetVersion.at([])).await?, Catalog::read(&gateway).await?.images);
    let all = Container::all(&gateway).await?;
    let count = |states: &[Of]| all.iter().filter(|it| states.contains(&it.state())).count();
    let (running, paused) = (count(&[Of::Running, Of::Restarting]), count(&[Of::Paused]));
    Ok(Json(json!({
        "ID": ids::digest(&format!("{} {project}", node.node)),
        "Name": node.node,
        "Labels": [format!("blixard.project={project}")],
        "ServerVersion": ENGINE,
        "OperatingSystem": "Blixard", "OSType": "linux", "Architecture": "x86_64",
        "SystemTime": moment::show(now_ms()),
        "Containers": all.len(), "ContainersRunning": running, "ContainersPaused": paused,
        "ContainersStopped": all.len() - running - paused,
        "Images": images.len(),
        "Driver": "erofs", "DriverStatus": [], "LoggingDriver": "local", "Debug": false, "ExperimentalBuild": false,
        "DefaultRuntime": "blixard", "Runtimes": { "blixard": {} }, "SecurityOptions": [],
        "MemoryLimit": true, "SwapLimit": true, "CpuCfsPeriod": true, "CpuCfsQuota": true, "PidsLimit": true,
        "IPv4Forwarding": true,
        "IndexServerAddress": "https://index.docker.io/v1/",
        "Plugins": { "Volume": ["local"], "Network": ["bridge", "null"], "Log": ["local", "json-file"] },
        "Swarm": { "LocalNodeState": "inactive" },
    })))
}

async fn disk_use(State(gateway): Shared) -> Result<Json<Value>> {
    let all = Container::all(&gateway).await?;
    let volumes = volumes::with_use(&gateway, &all).await?;
    let containers = containers::summaries(&gateway, &all).await?;
    let images = Vec::from_iter(Catalog::read(&gateway).await?.images.iter().map(views::summary));
    let size: u64 = images.iter().filter_map(|image| image.get("Size")?.as_u64()).sum();
    Ok(Json(json!({
        "LayersSize": size, "Images": images, "Containers": containers, "Volumes": volumes, "BuildCache": [],
    })))
}

async fn login() -> Error {
    Error::not_served(
        "only nodes talk to registries, so the gateway cannot check a login; run `docker login` with another \
         DOCKER_HOST, such as unix:///nowhere. Your client sends those credentials with each pull",
    )
}
