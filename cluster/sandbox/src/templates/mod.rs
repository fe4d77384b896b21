//! Builds templates. A template is an image of the project, whose labels have the rest of its settings.
//!
//! A client asks for a build ([`request`]), uploads files ([`uploads`]), sends the steps ([`run`]), and polls
//! the [`status`]. The builder VM exists from the first request on, and keeps all of this ([`job`]).

mod built;
mod job;
mod log;
mod names;
mod quoting;
mod request;
mod run;
mod start;
mod status;
mod steps;
mod uploads;

use axum::Router;
use axum::routing::{get, post, put};
pub use built::{Built, image};
pub use names::delete;

use crate::gateway::Shared;

/// `DELETE /templates/{id}` belongs to `control`, because the SDKs delete snapshots with it.
pub fn routes() -> Router<Shared> {
    Router::new()
        .route("/v3/templates", post(request::request))
        .route("/templates/{id}/files/{hash}", get(uploads::link))
        .route("/uploads/{build}/{hash}", put(uploads::upload))
        .route("/v2/templates/{id}/builds/{build}", post(run::begin))
        .route("/templates/{id}/builds/{build}/status", get(status::status))
        .route("/templates/aliases/{alias}", get(names::exists))
        .route("/templates/tags", post(names::add_tags).delete(names::remove_tags))
        .route("/templates/{id}/tags", get(names::tags))
}
