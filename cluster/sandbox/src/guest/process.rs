//! `/process.Process/*`: commands and terminals.

use axum::Router;

use crate::gateway::Shared;

pub fn routes() -> Router<Shared> {
    Router::new()
}
