//! The calls about single files and folders.

use axum::Json;
use axum::response::Response;
use blixard_files::{Entry, FailureKind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::info::{Info, guest_path, list_response};
use crate::connect::{Error, Unary};
use crate::guest::Sandbox;
use crate::guest::operations::open;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct At {
    path: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct List {
    path: String,
    depth: u32,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Move {
    source: String,
    destination: String,
}

#[derive(Serialize)]
pub struct One {
    entry: Info,
}

fn one(entry: Entry) -> Json<One> {
    Json(One { entry: entry.into() })
}

pub async fn stat(sandbox: Sandbox, Unary(at): Unary<At>) -> Result<Json<One>, Error> {
    match open(&sandbox).await?.stat(guest_path(&at.path)).await {
        // `exists` must be false for a path below a file.
        Err(blixard_files::Error::Failed(mut failure)) if failure.kind == FailureKind::NotFolder => {
            failure.kind = FailureKind::NotFound;
            Err(blixard_files::Error::from(failure).into())
        }
        entry => Ok(one(entry?)),
    }
}

pub async fn list(sandbox: Sandbox, Unary(list): Unary<List>) -> Result<Response, Error> {
    let entries = open(&sandbox).await?.list(guest_path(&list.path), list.depth.max(1)).await?;
    Ok(list_response("entries", entries, Info::from))
}

pub async fn make_folder(sandbox: Sandbox, Unary(at): Unary<At>) -> Result<Json<One>, Error> {
    Ok(one(open(&sandbox).await?.make_folder(guest_path(&at.path)).await?))
}

pub async fn rename(sandbox: Sandbox, Unary(paths): Unary<Move>) -> Result<Json<One>, Error> {
    Ok(one(open(&sandbox).await?.rename(&paths.source, &paths.destination).await?))
}

/// As in E2B, a path that does not exist is no error.
pub async fn remove(sandbox: Sandbox, Unary(at): Unary<At>) -> Result<Json<Value>, Error> {
    match open(&sandbox).await?.remove(&at.path, true).await {
        Err(error) if error.kind() != Some(FailureKind::NotFound) => Err(error.into()),
        _ => Ok(Json(json!({}))),
    }
}
