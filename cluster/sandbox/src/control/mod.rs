//! The control API: the life of sandboxes and snapshots.

pub mod create;
mod fork;
mod lifecycle;
mod list;
mod metrics;
mod network;
pub mod options;
mod pending;
pub mod snapshots;
pub mod template;
pub mod view;

use axum::Router;
use axum::http::{Method, StatusCode, Uri};
use axum::routing::{delete, get, post, put};

use crate::error::Error;
use crate::gateway::Shared;

pub fn routes() -> Router<Shared> {
    Router::new()
        .route("/health", get(async || StatusCode::NO_CONTENT))
        .route("/sandboxes", post(create::create).get(list::running))
        .route("/v2/sandboxes", post(create::create).get(list::list))
        .route("/sandboxes/{id}", get(lifecycle::info).delete(lifecycle::kill))
        .route("/sandboxes/{id}/connect", post(lifecycle::connect))
        .route("/v2/sandboxes/{id}/connect", post(lifecycle::connect))
        .route("/sandboxes/{id}/timeout", post(lifecycle::set_timeout))
        .route("/sandboxes/{id}/pause", post(lifecycle::pause))
        .route("/sandboxes/{id}/resume", post(lifecycle::resume))
        .route("/sandboxes/{id}/network", put(network::update))
        .route("/sandboxes/{id}/metrics", get(metrics::metrics))
        .route("/sandboxes/{id}/fork", post(fork::fork))
        .route("/sandboxes/{id}/snapshots", post(snapshots::create))
        .route("/snapshots", get(snapshots::list))
        .route("/templates/{id}", delete(snapshots::delete))
        .fallback(unknown)
        .method_not_allowed_fallback(unknown)
}

/// The SDKs would take 404 for a missing sandbox.
async fn unknown(method: Method, uri: Uri) -> Error {
    let what = match uri.query() {
        Some(query) if query.contains("signature=") => "signed URLs; use the SDK's calls for files".into(),
        _ => format!("{method} {:.200}", uri.path()),
    };
    Error::new(StatusCode::NOT_IMPLEMENTED, format!("Blixard does not support {what}"))
}
