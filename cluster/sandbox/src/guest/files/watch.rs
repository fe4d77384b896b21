//! Watches folders. The asynchronous SDKs read a stream. The synchronous one asks a watcher, which runs in
//! the guest, so it outlives the gateway.

use axum::Json;
use axum::response::Response;
use blixard_files::{Change, ChangeKind, Watch};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::info::{Info, guest_path, list_response};
use crate::connect::{self, Enveloped, Error, Timing, Unary};
use crate::guest::Sandbox;
use crate::guest::operations::open;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Wanted {
    path: String,
    recursive: bool,
    #[serde(alias = "include_entry")]
    include_entry: bool,
    #[serde(alias = "allow_network_mounts")]
    allow_network_mounts: bool,
}

impl From<Wanted> for Watch {
    fn from(wanted: Wanted) -> Self {
        Self {
            path: guest_path(&wanted.path).into(),
            recursive: wanted.recursive,
            describes: wanted.include_entry,
            needs_all_changes: !wanted.allow_network_mounts,
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Watcher {
    #[serde(alias = "watcher_id")]
    watcher_id: String,
}

/// `filesystem.FilesystemEvent`.
#[derive(Serialize)]
struct Event {
    name: String,
    r#type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<Info>,
}

impl From<Change> for Event {
    fn from(change: Change) -> Self {
        let r#type = match change.kind {
            ChangeKind::Created => "EVENT_TYPE_CREATE",
            ChangeKind::Written => "EVENT_TYPE_WRITE",
            ChangeKind::Removed => "EVENT_TYPE_REMOVE",
            ChangeKind::Renamed => "EVENT_TYPE_RENAME",
            ChangeKind::Attributes => "EVENT_TYPE_CHMOD",
        };
        Self { name: change.name, r#type, entry: change.entry.map(|entry| Info::from(*entry)) }
    }
}

pub async fn follow(sandbox: Sandbox, timing: Timing, Enveloped(wanted): Enveloped<Wanted>) -> Response {
    connect::stream(timing, &json!({ "keepalive": {} }), |sender| async move {
        let mut changes = open(&sandbox).await?.watch(wanted.into()).await?;
        sender.send(&json!({ "start": {} })).await?;
        loop {
            let event = Event::from(changes.next().await?);
            sender.send(&json!({ "filesystem": event })).await?;
        }
    })
}

pub async fn start(sandbox: Sandbox, Unary(wanted): Unary<Wanted>) -> Result<Json<Watcher>, Error> {
    let watcher_id = format!("{:032x}", blixard_api::client::random()?);
    open(&sandbox).await?.start_watcher(&watcher_id, wanted.into()).await?;
    Ok(Json(Watcher { watcher_id }))
}

pub async fn fetch(sandbox: Sandbox, Unary(watcher): Unary<Watcher>) -> Result<Response, Error> {
    let changes = open(&as_root(sandbox)).await?.fetch_changes(&watcher.watcher_id).await?;
    Ok(list_response("events", changes, Event::from))
}

pub async fn stop(sandbox: Sandbox, Unary(watcher): Unary<Watcher>) -> Result<Json<Value>, Error> {
    open(&as_root(sandbox)).await?.stop_watcher(&watcher.watcher_id).await?;
    Ok(Json(json!({})))
}

/// Older SDKs name the user only when they start a watcher.
fn as_root(mut sandbox: Sandbox) -> Sandbox {
    sandbox.user = Some("0".into());
    sandbox
}
