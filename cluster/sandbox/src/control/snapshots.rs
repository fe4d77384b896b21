//! Snapshots: suspended forks of sandboxes, which serve as templates.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use blixard_api::check_name;
use blixard_api::endpoint;
use blixard_api::update::UpdateOptions;
use blixard_api::vm::{ForkVm, Phase, VmView};
use blixard_workflow::wait::DONE_TIME;
use serde::Deserialize;
use serde_json::{Value, json};

use super::list::{self, Order, Page};
use super::options::{self, Others};
use super::view::{Found, vm_ref};
use super::{fork, template};
use crate::body::JsonBody;
use crate::caller::Caller;
use crate::error::Error;
use crate::listings::Position;
use crate::record::{Record, known_id, sandbox_id, vm_id};

#[derive(Deserialize)]
pub struct NewSnapshot {
    name: Option<String>,
    memory: Option<bool>,
    #[serde(flatten)]
    others: Others,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Query {
    #[serde(rename = "sandboxID")]
    sandbox: Option<String>,
    name: Option<String>,
    next_token: Option<String>,
    limit: Option<usize>,
}

/// A snapshot replaces an earlier one with the same name, as soon as it is complete.
pub async fn create(
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
    JsonBody(wanted): JsonBody<NewSnapshot>,
) -> Result<(StatusCode, Json<Value>), Error> {
    options::refuse_others(&wanted.others)?;
    options::refuse_without_memory(wanted.memory)?;
    options::refuse_key(&headers)?;
    let parent = Found::running(&caller, &id).await?;
    let id = options::new_id()?;
    let unnamed = format!("snapshot-{}", sandbox_id(id));
    let name = wanted.name.as_deref().map_or(unnamed.as_str(), template::untagged).to_owned();
    check_name(&name, false).map_err(|why| Error::invalid(format!("the name of a snapshot {why}")))?;
    let earlier = template::vm_named(&caller, &name).await?;
    if earlier.as_ref().is_some_and(|vm| !is_snapshot(vm)) {
        return Err(Error::conflict(format!("a VM that is not a snapshot has the name {name}")));
    }
    let request = ForkVm {
        suspended: true,
        annotations: Some(Record { id, is_snapshot: true, ..parent.record }.beside(BTreeMap::new())),
        ..ForkVm::new(id, Some(if earlier.is_some() { unnamed } else { name.clone() }))
    };
    let (pending, _) = fork::submit(&caller, parent.vm.id, request).await?;
    let id = id.to_string();
    let saved = vm_ref(&caller, &id).wait_ready(None, &()).await.map_err(Error::from);
    pending.settle(saved.and_then(check_saved)).await?;
    if let Some(earlier) = earlier {
        // In a task, so that the name is not lost if the client leaves between the two steps.
        let replaced = tokio::spawn(replace(caller, earlier, id)).await;
        replaced.map_err(|error| Error::internal(error.to_string()))??;
    }
    Ok((StatusCode::CREATED, Json(entry(&name))))
}

pub fn check_saved(vm: VmView) -> Result<(), Error> {
    if vm.phase == Phase::Suspended {
        return Ok(());
    }
    let reason = vm.reason.unwrap_or_else(|| format!("it is {}", vm.phase));
    Err(Error::internal(format!("the snapshot was not saved: {reason}")))
}

async fn replace(caller: Caller, earlier: VmView, id: String) -> Result<(), Error> {
    remove(&caller, &earlier).await?;
    let patch = json!({ "name": earlier.name });
    caller.client.update_vm(&caller.project, &id, &patch, UpdateOptions::default()).await?;
    Ok(())
}

pub async fn list(caller: Caller, uri: Uri) -> Result<Response, Error> {
    let query: Query = options::query(&uri)?;
    let page = Page { order: Order::Desc, token: query.next_token.as_deref(), limit: query.limit };
    page.of(&caller, &uri, matching(&caller, &query)).await
}

async fn matching(caller: &Caller, query: &Query) -> Result<Vec<(Position, Value)>, Error> {
    let all = caller.client.call(endpoint::ListVms.at([&caller.project])).await?.items;
    let parent = query
        .sandbox
        .as_deref()
        .map(vm_id)
        .map(|id| all.iter().find(|vm| Some(known_id(vm)) == id).map(|vm| vm.id).or(id));
    let fits = |vm: &&VmView| {
        is_snapshot(vm)
            && parent.is_none_or(|id| id == vm.forked_from)
            && query.name.as_deref().is_none_or(|name| template::untagged(name) == vm.name)
    };
    Ok(all.iter().filter(fits).map(|vm| (list::position(vm), entry(&vm.name))).collect())
}

pub async fn delete(caller: Caller, Path(name): Path<String>) -> Result<StatusCode, Error> {
    let found = template::vm_named(&caller, template::untagged(&name)).await?.filter(is_snapshot);
    if let Some(found) = found {
        remove(&caller, &found).await?;
    } else if !crate::templates::delete(&caller, &name).await? {
        return Err(Error::not_found(format!("there is no snapshot or built template {name:.100}")));
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn remove(caller: &Caller, snapshot: &VmView) -> Result<(), Error> {
    let id = snapshot.id.to_string();
    caller.client.call(endpoint::DeleteVm.at((&caller.project, &id))).await?;
    Ok(vm_ref(caller, &id).wait_gone(DONE_TIME).await?)
}

/// A snapshot that somebody has started is an ordinary VM.
fn is_snapshot(vm: &VmView) -> bool {
    vm.start == 0 && Record::of(vm).is_some_and(|record| record.is_snapshot)
}

fn entry(name: &str) -> Value {
    json!({ "snapshotID": name, "names": [name] })
}
