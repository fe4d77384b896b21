//! Requests about one sandbox: details, timeout, pause, resume and removal.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use blixard_api::endpoint;
use blixard_api::expiry::RenewVm;
use blixard_api::vm::Phase;
use blixard_workflow::exit::runs;
use blixard_workflow::wait::DONE_TIME;
use serde::Deserialize;
use serde_json::Value;

use super::options::{self, LEAVE_OUT, Others};
use super::view::{Found, vm_ref};
use crate::body::JsonBody;
use crate::caller::Caller;
use crate::error::Error;
use crate::record::{self, State};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timeout {
    timeout: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pause {
    memory: Option<bool>,
    require_healthy_guest: Option<bool>,
    #[serde(flatten)]
    others: Others,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Connect {
    timeout: Option<u64>,
    memory: Option<bool>,
    cpu_count: Option<u8>,
    #[serde(rename = "memoryMB")]
    memory_mib: Option<u32>,
    auto_pause: Option<bool>,
    #[serde(flatten)]
    others: Others,
}

pub async fn info(caller: Caller, Path(id): Path<String>) -> Result<Json<Value>, Error> {
    let (found, state) = Found::live(&caller, &id).await?;
    found.details(&caller, state).map(Json)
}

/// Returns when the VM is gone, so that its room in the quota is free for the next sandbox.
pub async fn kill(caller: Caller, Path(id): Path<String>) -> Result<StatusCode, Error> {
    let found = Found::any(&caller, &id).await?;
    caller
        .client
        .call(endpoint::DeleteVm.at((&caller.project, &found.id)).flag("force", true).flag("volumes", true))
        .await?;
    // The cluster completes the removal even if the wait fails.
    vm_ref(&caller, &found.id).wait_gone(DONE_TIME / 2).await.ok();
    Ok(StatusCode::NO_CONTENT)
}

pub async fn set_timeout(
    caller: Caller,
    Path(id): Path<String>,
    JsonBody(Timeout { timeout }): JsonBody<Timeout>,
) -> Result<StatusCode, Error> {
    let renewal = RenewVm::to(options::ttl_ms(Some(timeout))?);
    let found = Found::running(&caller, &id).await?;
    caller.client.call(endpoint::RenewVm.at((&caller.project, &found.id)).json(&renewal)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The SDKs take 409 for a sandbox that is paused already, so no other error has that status.
pub async fn pause(
    caller: Caller,
    Path(id): Path<String>,
    JsonBody(wanted): JsonBody<Pause>,
) -> Result<StatusCode, Error> {
    options::refuse_others(&wanted.others)?;
    options::refuse_without_memory(wanted.memory)?;
    if wanted.require_healthy_guest == Some(true) {
        return Err(Error::unsupported("the option strict", LEAVE_OUT));
    }
    let found = Found::running(&caller, &id).await?;
    caller.client.call(endpoint::SuspendVm.at((&caller.project, &found.id))).await.map_err(|error| {
        match Error::from(error) {
            error if error.status == StatusCode::CONFLICT => Error::invalid(error.message),
            error => error,
        }
    })?;
    let vm = vm_ref(&caller, &found.id).wait(&["suspended", "active"], None).await?;
    if vm.phase != Phase::Suspended {
        let reason = vm.reason.unwrap_or_else(|| format!("it is {}", vm.phase));
        return Err(Error::internal(format!("sandbox {id} was not paused: {reason}")));
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Resumes a paused sandbox. One that runs keeps its timeout if that is longer.
pub async fn connect(
    caller: Caller,
    Path(id): Path<String>,
    JsonBody(wanted): JsonBody<Connect>,
) -> Result<(StatusCode, Json<Value>), Error> {
    options::refuse_others(&wanted.others)?;
    options::refuse_without_memory(wanted.memory)?;
    let renewal = RenewVm::to(options::ttl_ms(wanted.timeout)?);
    let (mut found, state) = Found::live(&caller, &id).await?;
    options::refuse_resize(&found.vm, wanted.cpu_count, wanted.memory_mib)?;
    if wanted.auto_pause.is_some_and(|pauses| pauses != record::pauses(&found.vm)) {
        return Err(Error::unsupported("a change of autoPause", LEAVE_OUT));
    }
    // A backup has no memory, so a restored sandbox boots from its disk.
    if found.vm.start == 0 {
        found.vm = caller.client.call(endpoint::StartVm.at((&caller.project, &found.id))).await?;
    }
    if !runs(&found.vm) {
        let name = &found.vm.name;
        let advice = format!("kill it, or boot it from its disk with `blixard start {name}`");
        return Err(Error::conflict(format!("the guest of sandbox {id} has ended; {advice}")));
    }
    let Caller { client, project, .. } = &caller;
    let is_paused = state == State::Paused;
    let mut vm = client
        .call(
            endpoint::RenewVm.at((project, &found.id)).json(&RenewVm { extend_only: !is_paused, ..renewal }),
        )
        .await?;
    // It may have reached its timeout meanwhile.
    if vm.inactive.is_some() {
        vm = client.call(endpoint::ResumeVm.at((project, &found.id))).await?;
    }
    vm_ref(&caller, &found.id).wait_started(Some(vm), None, &()).await?;
    Ok((if is_paused { StatusCode::CREATED } else { StatusCode::OK }, Json(found.connection(&caller)?)))
}

/// The form of [`connect`] in older SDKs, which expect 409 for a sandbox that runs.
pub async fn resume(
    caller: Caller,
    id: Path<String>,
    wanted: JsonBody<Connect>,
) -> Result<(StatusCode, Json<Value>), Error> {
    if Found::live(&caller, &id).await?.1 == State::Running {
        return Err(Error::conflict("the sandbox runs already"));
    }
    connect(caller, id, wanted).await
}
