//! What flows while a container runs: its own streams, commands, logs, statistics and events.

mod attach;
mod events;
mod exec;
mod happenings;
mod hijack;
mod keys;
mod log_lines;
mod logs;
mod stats;

use std::sync::Arc;

use axum::Router;
use axum::routing::{get, post};
use blixard_api::vm::Stdio;

use crate::container::Container;
use crate::gateway::Gateway;

pub fn routes() -> Router<Arc<Gateway>> {
    Router::new()
        .route("/containers/{name}/attach", post(attach::attach))
        .route("/containers/{name}/resize", post(attach::resize))
        .route("/containers/{name}/logs", get(logs::logs))
        .route("/containers/{name}/stats", get(stats::stats))
        .route("/containers/{name}/exec", post(exec::create))
        .route("/exec/{id}/start", post(exec::start))
        .route("/exec/{id}/resize", post(exec::resize))
        .route("/exec/{id}/json", get(exec::inspect))
        .route("/events", get(events::events))
}

/// Leaves a boot for files to the caller, and returns the streams that the next start needs.
pub async fn before_start(gateway: &Gateway, container: &Container) -> Stdio {
    if let Some(boot) = gateway.memory.boots.get(container.vm.id) {
        boot.lock().await.start = None;
    }
    gateway.memory.followers.get(container.vm.id).map_or(Stdio::Recorded, |stdio| *stdio)
}
