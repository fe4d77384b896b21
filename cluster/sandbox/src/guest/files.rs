//! `/files` and `/filesystem.Filesystem/*`.

use axum::Router;

use crate::gateway::Shared;

pub fn routes() -> Router<Shared> {
    Router::new()
}
