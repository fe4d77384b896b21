//! Removes containers: on request, after their end, and by a prune.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use blixard_api::endpoint;
use blixard_cli_base::remote::context::REQUESTS_AT_ONCE;
use blixard_workflow::error::unless;
use blixard_workflow::exit::ended;
use blixard_workflow::wait::DONE_TIME;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::container::{self, Container};
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::query::Query;
use crate::volumes;

/// How long a request waits for clients that read the last output slowly. The cluster removes the VM later.
const READING_TIME: Duration = Duration::from_secs(10);

pub async fn remove(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<StatusCode> {
    if query.flag("link") {
        return Err(Error::invalid("link: a link goes with its container"));
    }
    let container = Container::find(&gateway, &name).await?;
    let (state, force) = (container.state(), query.flag("force"));
    if state.is_running() && !force {
        return Err(Error::conflict(format!(
            "cannot remove container \"/{}\": container is {}: stop the container before removing or force remove",
            container.vm.name,
            state.word()
        )));
    }
    // Clients do not know of a boot for files.
    let force = force || (container.vm.rescue && container.record.is_own);
    delete(&gateway, &container, force, query.flag("v")).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn remove_by_path(gateway: Shared, uri: Uri, query: Query) -> Result<StatusCode> {
    remove(gateway, Path(uri.path().trim_prefix("/containers/").to_owned()), query).await
}

async fn delete(gateway: &Gateway, container: &Container, force: bool, with_volumes: bool) -> Result<()> {
    let request = endpoint::DeleteVm.at((gateway.project(), &container.key)).flag("force", force);
    unless(404, gateway.client().call(request.flag("volumes", with_volumes)).await)?;
    gateway.forwards.close(container.vm.id).await;
    container.at(gateway).wait_gone(DONE_TIME).await?;
    if with_volumes {
        volumes::delete_unused(gateway, &container.record.anonymous).await?;
    }
    Ok(())
}

/// Removes a container with `AutoRemove` that has ended, before the cluster would. Its name is free then.
pub async fn now(gateway: &Gateway, container: &Container) -> Result<()> {
    gateway.readers.until_none(container.vm.id).await;
    delete(gateway, container, false, true).await
}

/// The same for a request that others must not keep waiting. A container that has never run has no output.
pub async fn soon(gateway: &Gateway, container: &Container) -> Result<()> {
    match Container::find(gateway, &container.id).await {
        Ok(found) if found.state() == container::State::Created => {
            delete(gateway, container, true, true).await
        }
        Ok(_) => tokio::time::timeout(READING_TIME, now(gateway, container)).await.unwrap_or(Ok(())),
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Other VMs may be servers with years of data, which `docker system prune` does not mean.
pub async fn prune(State(gateway): Shared, query: Query) -> Result<Json<Value>> {
    let filters = query.filters("label label! until")?;
    let until_ms = filters.until_ms()?;
    let mut all = Container::all(&gateway).await?;
    all.retain(|it| {
        it.record.is_own
            && ended(&it.vm)
            && !it.vm.restarting
            && until_ms.is_none_or(|until| it.vm.created_at_ms <= until)
            && filters.allows_labels(&it.labels())
    });
    let mut deleted = Vec::new();
    for some in all.chunks(REQUESTS_AT_ONCE) {
        deleted
            .extend(try_join_all(some.iter().map(|it| prune_one(&gateway, it))).await?.into_iter().flatten());
    }
    Ok(Json(json!({ "ContainersDeleted": deleted, "SpaceReclaimed": 0 })))
}

async fn prune_one(gateway: &Gateway, container: &Container) -> Result<Option<String>> {
    match delete(gateway, container, false, false).await {
        // It has been started since.
        Err(error) if error.status == StatusCode::CONFLICT => Ok(None),
        other => other.map(|()| Some(container.id.clone())),
    }
}
