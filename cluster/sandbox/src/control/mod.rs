//! The control API: the life of sandboxes and snapshots.

use axum::Router;
use axum::http::{Method, StatusCode, Uri};

use crate::error::Error;
use crate::gateway::Shared;

pub fn routes() -> Router<Shared> {
    Router::new().fallback(unknown)
}

/// The SDKs would take 404 for a missing sandbox.
async fn unknown(method: Method, uri: Uri) -> Error {
    Error::new(StatusCode::NOT_IMPLEMENTED, format!("Blixard does not support {method} {:.200}", uri.path()))
}
