//! The socket of the name server for guests.

use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::Uri;
use axum::http::request::Parts;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use blixard_api::ProjectName;
use blixard_api::endpoint::{self, Endpoint};
use blixard_api::outbound::{ADMIT_PATH, Admission};

use super::finish::finish;
use super::options::{self, FromHead};
use super::query::Parameters;
use super::respond;
use crate::operations::authz::Caller;
use crate::operations::options::Freshness;
use crate::operations::{Failure, Shared, names};

/// Mode of the socket. The folder above it decides about the group.
pub const SOCKET_MODE: u32 = 0o660;

/// The folder in which a node with this socket offers names.
pub fn folder(socket: &std::path::Path) -> PathBuf {
    socket.with_file_name("names")
}

/// The routes for the name server.
pub fn router(api: Shared) -> Router {
    Router::new()
        .route(endpoint::Watch::DECLARATION.path, get(changes))
        .route(endpoint::ListQuotas::DECLARATION.path, get(projects))
        .route(endpoint::ListVms::DECLARATION.path, get(list))
        .route(endpoint::ListServices::DECLARATION.path, get(services))
        .route(endpoint::ListNetworks::DECLARATION.path, get(networks))
        .route(ADMIT_PATH, post(admit))
        .fallback(|| async { Failure::denied("only names of VMs can be read on this socket") })
        .layer(from_fn_with_state(Arc::clone(&api), finish))
        .layer(Extension(Caller::Names))
        .with_state(api)
}

async fn changes(State(api): State<Shared>, uri: Uri) -> Result<Response, Failure> {
    let after = Parameters::of(&uri, &["after"])?.unsigned("after")?;
    Ok(respond::stream(respond::LINES, names::changes(&api, after).await?))
}

async fn admit(State(api): State<Shared>, Json(admission): Json<Admission>) -> Result<(), Failure> {
    names::admit(&api, admission).await
}

async fn projects(State(api): State<Shared>, head: Parts) -> Result<Response, Failure> {
    names::projects(&api, Freshness::read(&head)?).await.map(respond::value)
}

async fn list(
    State(api): State<Shared>,
    Path(project): Path<ProjectName>,
    uri: Uri,
) -> Result<Response, Failure> {
    let parameters = Parameters::of(&uri, &["limit", "cursor"])?;
    let (limit, after) = (options::limit(&parameters)?, options::cursor(&parameters)?);
    Ok(respond::value(names::vms(&api, &project, limit, after)))
}

async fn networks(
    State(api): State<Shared>,
    Path(project): Path<ProjectName>,
    uri: Uri,
) -> Result<Response, Failure> {
    let parameters = Parameters::of(&uri, &["limit", "cursor"])?;
    let (limit, after) = (options::limit(&parameters)?, options::cursor(&parameters)?);
    Ok(respond::value(names::networks(&api, &project, limit, after)))
}

async fn services(
    State(api): State<Shared>,
    Path(project): Path<ProjectName>,
    uri: Uri,
) -> Result<Response, Failure> {
    let parameters = Parameters::of(&uri, &["limit", "cursor"])?;
    let (limit, after) = (options::limit(&parameters)?, options::cursor(&parameters)?);
    Ok(respond::value(names::services(&api, &project, limit, after)))
}
