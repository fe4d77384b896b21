//! `/files` and `/filesystem.Filesystem/*`.
//!
//! * [`transfer`]: downloads and uploads, whose bodies [`source`] and [`multipart`] read
//! * [`calls`], [`watch`]: the calls of the Connect protocol; [`info`]: their messages about files

mod calls;
mod info;
mod multipart;
mod source;
mod transfer;
mod watch;

use axum::Router;
use axum::routing::{get, post};

use crate::gateway::Shared;

pub fn routes() -> Router<Shared> {
    Router::new()
        .route("/files", get(transfer::download).post(transfer::upload))
        .route("/filesystem.Filesystem/Stat", post(calls::stat))
        .route("/filesystem.Filesystem/ListDir", post(calls::list))
        .route("/filesystem.Filesystem/MakeDir", post(calls::make_folder))
        .route("/filesystem.Filesystem/Move", post(calls::rename))
        .route("/filesystem.Filesystem/Remove", post(calls::remove))
        .route("/filesystem.Filesystem/WatchDir", post(watch::follow))
        .route("/filesystem.Filesystem/CreateWatcher", post(watch::start))
        .route("/filesystem.Filesystem/GetWatcherEvents", post(watch::fetch))
        .route("/filesystem.Filesystem/RemoveWatcher", post(watch::stop))
}
