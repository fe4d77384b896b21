//! The routes that build and list templates.

use axum::Router;

use crate::gateway::Shared;

/// Handlers take a [`Caller`](crate::caller::Caller) and a [`JsonBody`](crate::body::JsonBody).
/// `DELETE /templates/{id}` belongs to `control`, because the SDKs delete snapshots with it.
pub fn routes() -> Router<Shared> {
    Router::new()
}
