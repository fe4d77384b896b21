//! Networks. Docker's `bridge` is the network `default`, and `none` exists only here.

mod create;
pub mod members;
pub mod network;

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use blixard_api::endpoint;
use blixard_workflow::error::unless;
use serde_json::{Value, json};

use crate::container::Container;
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::query::Query;
use network::Network;

pub fn routes() -> Router<Arc<Gateway>> {
    Router::new()
        .route("/networks", get(list))
        .route("/networks/", get(list))
        .route("/networks/create", post(create::create))
        .route("/networks/prune", post(prune))
        .route("/networks/{name}", get(inspect).delete(remove))
        .route("/networks/{name}/connect", post(members::connect))
        .route("/networks/{name}/disconnect", post(members::disconnect))
}

async fn list(State(gateway): Shared, query: Query) -> Result<Json<Vec<Value>>> {
    let filters = query.filters("dangling driver id label name scope type")?;
    let (names, ids, dangling) =
        (filters.patterns("name")?, filters.patterns("id")?, filters.flag("dangling")?);
    let is_meant = |it: &&Network| {
        names.allow(&it.name)
            && ids.allow(&it.id)
            && filters.allows_labels(&it.view.labels)
            && filters.allows("driver", |driver| driver == it.driver())
            && filters.allows("scope", |scope| scope == "local")
            && filters.allows("type", |kind| kind == if it.is_built_in() { "builtin" } else { "custom" })
            && dangling.is_none_or(|wanted| wanted == it.dangles())
    };
    Ok(Json(Network::all(&gateway).await?.iter().filter(is_meant).map(|it| it.show(&[])).collect()))
}

async fn inspect(State(gateway): Shared, Path(name): Path<String>) -> Result<Json<Value>> {
    let network = Network::find(&gateway, &name).await?;
    let containers = if network.view.vms > 0 { Container::all(&gateway).await? } else { Vec::new() };
    Ok(Json(network.show(&containers)))
}

async fn remove(State(gateway): Shared, Path(name): Path<String>) -> Result<StatusCode> {
    let network = Network::find(&gateway, &name).await?;
    if network.is_built_in() {
        let message = format!("{} is a pre-defined network and cannot be removed", network.name);
        return Err(Error::new(StatusCode::FORBIDDEN, message));
    }
    match gateway.client().call(endpoint::DeleteNetwork.at((gateway.project(), &network.view.name))).await {
        Err(error) if error.status() == Some(409) => {
            let message = format!("network {} has active endpoints: {error}", network.name);
            Err(Error::new(StatusCode::FORBIDDEN, message))
        }
        other => Ok(other.map(|_| StatusCode::NO_CONTENT)?),
    }
}

async fn prune(State(gateway): Shared, query: Query) -> Result<Json<Value>> {
    let filters = query.filters("label label! until")?;
    let (until_ms, mut deleted) = (filters.until_ms()?, Vec::new());
    for network in Network::all(&gateway).await? {
        let is_old =
            until_ms.is_none_or(|until| network.created_ms().is_some_and(|created| created <= until));
        if network.dangles() && is_old && filters.allows_labels(&network.view.labels) {
            let request = endpoint::DeleteNetwork.at((gateway.project(), &network.view.name));
            let gone = unless(404, unless(409, gateway.client().call(request).await))?;
            deleted.extend(gone.flatten().map(|_| network.name));
        }
    }
    Ok(Json(json!({ "NetworksDeleted": deleted })))
}
