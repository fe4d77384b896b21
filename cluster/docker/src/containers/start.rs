//! Starts a container with its ports, addresses and volumes. Stopped containers give up those that it needs.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use blixard_api::attachments::Port;
use blixard_api::endpoint;
use blixard_api::update::UpdateOptions;
use blixard_api::vm::{Desired, Stdio, StopVm, VmView};
use blixard_cli_base::remote::lifecycle::LONG_GRACE;
use blixard_cli_base::remote::rescue;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_workflow::exit::ended;
use serde_json::{Value, json};

use super::{power, remove};
use crate::container::{self, Container, join};
use crate::error::{Error, Result};
use crate::forwards::overlap;
use crate::gateway::{Gateway, Shared};
use crate::networks::members::nics_patch;
use crate::query::Query;
use crate::{streams, volumes};

/// Other requests may change the same containers meanwhile.
const ATTEMPTS: u32 = 5;

pub async fn start(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<StatusCode> {
    if query.text("checkpoint").is_some() {
        return Err(Error::invalid("checkpoint: Blixard does not serve checkpoints"));
    }
    let container = Container::find(&gateway, &name).await?;
    match container.state() {
        container::State::Paused => {
            Err(Error::conflict("cannot start a paused container, try unpause instead"))
        }
        container::State::Removing => {
            Err(Error::conflict("container is marked for removal and cannot be started"))
        }
        // Its earlier start is about to end.
        container::State::Running if container.vm.desired == Desired::Stopped => {
            let vm = container.at(&gateway).wait(&["stopped", "failed"], None).await?;
            launch(&gateway, vm.into()).await
        }
        state if state.is_running() => Ok(StatusCode::NOT_MODIFIED),
        _ => launch(&gateway, container).await,
    }
}

pub async fn restart(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<StatusCode> {
    let mut container = Container::find(&gateway, &name).await?;
    let request = StopVm { grace_ms: power::grace_ms(&container, &query)? };
    if container.vm.rescue || ended(&container.vm) {
        return launch(&gateway, container).await;
    }
    // A stop would remove a container with `AutoRemove`. Attached clients leave at the end of this start.
    let patch = changes(&container, Stdio::Recorded);
    if patch != json!({}) {
        container = container.patch(&gateway, &patch).await?;
    }
    let vm = gateway
        .client()
        .call(endpoint::RestartVm.at((gateway.project(), &container.key)).json(&request))
        .await?;
    let grace = std::time::Duration::from_millis(vm.spec.grace_ms(request.grace_ms));
    if grace > LONG_GRACE {
        container.at(&gateway).wait_for_shutdown(grace).await?;
    }
    gateway.forwards.open(&gateway.context, &vm).await?;
    until_started(&gateway, &container, None).await
}

async fn launch(gateway: &Gateway, container: Container) -> Result<StatusCode> {
    let started = async {
        let vm = request_start(gateway, container.clone()).await?;
        gateway.starts.send(vm.id).ok();
        until_started(gateway, &container, Some(vm)).await
    };
    let result = started.await;
    if result.is_err() {
        gateway.forwards.close(container.vm.id).await;
        // `docker run --rm` waits for the removal also after a failure.
        if container.vm.spec.auto_remove.is_some() {
            remove::soon(gateway, &container).await.ok();
        }
    }
    result
}

async fn request_start(gateway: &Gateway, mut container: Container) -> Result<VmView> {
    let stdio = streams::before_start(gateway, &container).await;
    let mut attempts = 1..ATTEMPTS;
    loop {
        let error = match attempt(gateway, container.clone(), stdio).await {
            Err(error) if error.status == StatusCode::CONFLICT => error,
            other => return other,
        };
        let before = container.vm.generation;
        container = Container::find(gateway, &container.id).await?;
        if container.state().is_running() {
            return Ok(container.vm);
        }
        let has_changed = release_others(gateway, &container).await? || container.vm.generation != before;
        if has_changed && attempts.next().is_some() {
            continue;
        }
        return Err(match volumes::holder(gateway, &container).await? {
            Some((vm, volume)) => Error::conflict(format!(
                "the volume {volume} is a disk with one writer, and {vm} runs with it; new volumes can have \
                 several after `blixard docker serve --shared-volumes`, or `blixard volume create --shared`"
            )),
            None => error,
        });
    }
}

async fn attempt(gateway: &Gateway, mut container: Container, stdio: Stdio) -> Result<VmView> {
    if container.vm.rescue && !ended(&container.vm) {
        rescue::stop(&gateway.context, &container.vm).await?;
        container = Container::find(gateway, &container.id).await?;
    }
    let mut container = container.with_mounts(gateway).await?;
    let patch = changes(&container, stdio);
    if patch != json!({}) {
        container = container.patch(gateway, &patch).await?;
    }
    gateway.forwards.open(&gateway.context, &container.vm).await?;
    // Another start may have taken its ports since.
    let request = endpoint::StartVm.at((gateway.project(), &container.key));
    Ok(gateway.client().call(request.if_generation(Some(container.vm.generation))).await?)
}

/// The merge patch for what the VM lacks. VMs that the gateway has not created keep their streams.
fn changes(container: &Container, stdio: Stdio) -> Value {
    let (Container { vm, record, .. }, mut patch) = (container, json!({}));
    if vm.spec.stdio != stdio && record.is_own {
        join(&mut patch, json!({ "spec": { "stdio": stdio } }));
    }
    let mut nics = vm.attachments.nics(&vm.spec);
    let has = |asked: &Port| vm.attachments.ports.iter().any(|port| port.fulfils(asked));
    if !nics.is_empty() && !record.ports.iter().all(has) {
        join(&mut patch, json!({ "attachments": { "ports": record.ports } }));
    }
    for nic in &mut nics {
        nic.address = record.addresses.get(&nic.network).copied().or(nic.address);
    }
    if nics != vm.attachments.nics(&vm.spec) {
        join(&mut patch, nics_patch(container, nics));
    }
    patch
}

/// Takes what this container needs from stopped ones. Returns whether one had any of it.
async fn release_others(gateway: &Gateway, container: &Container) -> Result<bool> {
    let (wanted, mut has_found) = (&container.record, false);
    let is_stopped = |it: &Container| it.record.is_own && ended(&it.vm) && !it.vm.restarting;
    for other in
        Container::all(gateway).await?.into_iter().filter(|it| it.id != container.id && is_stopped(it))
    {
        let (all, mut patch) = (&other.vm.attachments, json!({}));
        if all.ports.iter().any(|port| wanted.ports.iter().any(|it| it.host > 0 && overlap(it, port))) {
            join(&mut patch, json!({ "attachments": { "ports": null } }));
        }
        let is_needed = |network: &String| {
            let address = wanted.addresses.get(network);
            other
                .vm
                .nics
                .iter()
                .any(|it| it.network == *network && address.is_some_and(|a| it.addresses.contains(a)))
        };
        let mut nics = all.nics(&other.vm.spec);
        nics.iter_mut().filter(|nic| is_needed(&nic.network)).for_each(|nic| nic.address = None);
        if nics.iter().any(|nic| is_needed(&nic.network)) {
            // A VM keeps its address for as long as it stays in the network, so it leaves and joins again.
            let without = nics.iter().filter(|nic| !is_needed(&nic.network)).cloned();
            join(&mut patch, nics_patch(&other, without.collect()));
            join(&mut patch, json!({ "attachments": { "ports": null } }));
        }
        if patch == json!({}) {
            continue;
        }
        has_found = true;
        let options = UpdateOptions { if_generation: Some(other.vm.generation), ..UpdateOptions::default() };
        match gateway.client().update_vm(gateway.project(), &other.key, &patch, options).await {
            Ok(vm) if vm.attachments.nics(&vm.spec) != nics => {
                let now = Container::from(vm);
                now.patch(gateway, &nics_patch(&now, nics)).await?;
            }
            Err(error) if !matches!(error.status(), Some(404 | 412)) => return Err(error.into()),
            _ => {}
        }
    }
    Ok(has_found)
}

async fn until_started(
    gateway: &Gateway,
    container: &Container,
    known: Option<VmView>,
) -> Result<StatusCode> {
    let (result, vm) = match container.at(gateway).wait_started(known, None, &()).await.map_err(Error::from) {
        Ok(vm) => (Ok(StatusCode::NO_CONTENT), vm),
        // A short workload has ended, and its container is removed already.
        Err(error) if error.is_not_found() && container.vm.spec.auto_remove.is_some() => {
            return Ok(StatusCode::NO_CONTENT);
        }
        Err(error) => (Err(error), Container::find(gateway, &container.id).await?.vm),
    };
    // Clients choose their exit code by these words.
    let words = match vm.workload {
        Some(WorkloadExit::NotStarted(127)) => "executable file not found",
        Some(WorkloadExit::NotStarted(_)) => "permission denied",
        _ => return result,
    };
    Err(Error::invalid(format!(
        "unable to start container process: {words}; the log of {} has the details",
        vm.name
    )))
}
