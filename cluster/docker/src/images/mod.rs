//! Images. New ones belong to the project, and common ones never change.

mod archives;
mod build;
pub mod catalog;
mod names;
mod pull;
pub mod views;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};

use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::query::Query;
use catalog::Catalog;

pub fn routes() -> Router<Arc<Gateway>> {
    let search = async || Error::not_served("Blixard does not search registries");
    Router::new()
        .route("/images/json", get(views::list))
        .route("/images/create", post(create))
        .route("/images/load", post(archives::load))
        .route("/images/get", get(save))
        .route("/images/prune", post(names::prune))
        .route("/images/search", get(search))
        // Names have slashes.
        .route("/images/{*rest}", get(read).post(change).delete(remove))
        .route("/commit", post(archives::commit))
        .route("/build", post(build::build))
        .route("/build/prune", post(build::prune))
}

async fn create(State(gateway): Shared, query: Query, headers: HeaderMap, body: Body) -> Result<Response> {
    match query.text("fromImage") {
        Some(image) => pull::pull(gateway, image, &query, &headers).await,
        None => archives::import(gateway, &query, body).await,
    }
}

async fn save(State(gateway): Shared, query: Query) -> Result<Response> {
    archives::save(&gateway, query.all("names").map(str::to_owned).collect()).await
}

async fn read(State(gateway): Shared, Path(rest): Path<String>) -> Result<Response> {
    let (name, view): (_, fn(&_) -> _) = match rest.rsplit_once('/') {
        Some((name, "get")) => return archives::save(&gateway, vec![name.to_owned()]).await,
        Some((name, "json")) => (name, views::details),
        Some((name, "history")) => (name, views::history),
        _ => return Err(Error::not_found("page not found")),
    };
    Ok(Json(view(&Catalog::read(&gateway).await?.find(&gateway, name).await?.0)).into_response())
}

async fn change(State(gateway): Shared, Path(rest): Path<String>, query: Query) -> Result<StatusCode> {
    match rest.rsplit_once('/') {
        Some((name, "tag")) => names::tag(&gateway, name, &query).await.map(|()| StatusCode::CREATED),
        Some((_, "push")) => Err(Error::not_served("Blixard does not push images; save one, and push that")),
        _ => Err(Error::not_found("page not found")),
    }
}

async fn remove(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<Response> {
    Ok(Json(names::remove(&gateway, &name, &query).await?).into_response())
}
