//! Containers: their creation, their life, and what clients read about them.

mod create;
mod describe;
mod host_config;
mod inspect;
mod line;
mod list;
mod mounts;
mod power;
mod remove;
mod request;
mod start;
mod top;
mod update;
mod wait;

use std::sync::Arc;

use axum::Router;
use axum::routing::{delete, get, post};

use crate::gateway::Gateway;
pub use list::summaries;

pub fn routes() -> Router<Arc<Gateway>> {
    // The fixed paths also take the removal of containers with these names.
    Router::new()
        .route("/containers/json", get(list::list).delete(remove::remove_by_path))
        .route("/containers/create", post(create::create).delete(remove::remove_by_path))
        .route("/containers/prune", post(remove::prune).delete(remove::remove_by_path))
        .route("/containers/{name}", delete(remove::remove))
        .route("/containers/{name}/json", get(inspect::inspect))
        .route("/containers/{name}/top", get(top::top))
        .route("/containers/{name}/start", post(start::start))
        .route("/containers/{name}/restart", post(start::restart))
        .route("/containers/{name}/stop", post(power::stop))
        .route("/containers/{name}/kill", post(power::kill))
        .route("/containers/{name}/pause", post(power::pause))
        .route("/containers/{name}/unpause", post(power::unpause))
        .route("/containers/{name}/rename", post(update::rename))
        .route("/containers/{name}/update", post(update::update))
        .route("/containers/{name}/wait", post(wait::wait))
}
