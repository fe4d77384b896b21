//! Stops, signals and pauses containers.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use blixard_api::endpoint;
use blixard_api::moves::Inactive;
use blixard_api::vm::StopVm;
use blixard_cli_base::remote::inactive::reach;
use blixard_cli_base::remote::kill::{self, LONGEST_GRACE_MS};
use blixard_vmm_api::signal::{self, SIGKILL, SIGTERM};
use blixard_workflow::error::Error as WorkError;
use blixard_workflow::exit::ended;
use blixard_workflow::wait::DONE_TIME;

use super::remove;
use crate::container::{self, Container};
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::query::Query;

/// The time to shut down that a request names.
pub fn grace_ms(container: &Container, query: &Query) -> Result<Option<u64>> {
    let own = container.vm.spec.process.stop_signal.as_deref().map_or(Some(SIGTERM), signal::number);
    match query.text("signal").map(signal::parse).transpose().map_err(Error::invalid)? {
        Some(SIGKILL) => return Ok(Some(0)),
        Some(other) if Some(other) != own => {
            return Err(Error::invalid(
                "signal: a VM is stopped with its StopSignal; use kill for another one",
            ));
        }
        _ => {}
    }
    let in_ms =
        |seconds: i64| u64::try_from(seconds).unwrap_or(u64::MAX).saturating_mul(1000).min(LONGEST_GRACE_MS);
    Ok(query.number("t")?.map(in_ms))
}

pub async fn stop(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<StatusCode> {
    let container = Container::find(&gateway, &name).await?;
    let request = StopVm { grace_ms: grace_ms(&container, &query)? };
    if matches!(container.state(), container::State::Created | container::State::Exited) {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    let vm = gateway
        .client()
        .call(endpoint::StopVm.at((gateway.project(), &container.key)).json(&request))
        .await?;
    if !ended(&vm) && vm.start > 0 {
        let time = DONE_TIME + Duration::from_millis(vm.spec.grace_ms(request.grace_ms));
        match container.at(&gateway).wait(&["stopped", "failed"], Some(time)).await {
            Err(WorkError::Client(error)) if error.status() == Some(404) => {}
            other => drop(other?),
        }
    }
    after_end(&gateway, &container).await
}

/// Frees ports and name before the response, for the client's next container.
async fn after_end(gateway: &Gateway, container: &Container) -> Result<StatusCode> {
    gateway.forwards.close(container.vm.id).await;
    if container.is_removed_at_end() {
        remove::soon(gateway, container).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

pub async fn kill(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<StatusCode> {
    let signal = signal::parse(query.text("signal").unwrap_or("KILL")).map_err(Error::invalid)?;
    let container = Container::find(&gateway, &name).await?;
    if !container.state().is_running() && container.state() != container::State::Dead {
        return Err(Error::not_running(&container.id));
    }
    let vm = container.at(&gateway);
    kill::signal(&gateway.context, vm, &container.vm, signal).await?;
    if signal != SIGKILL {
        return Ok(StatusCode::NO_CONTENT);
    }
    vm.wait(&["stopped", "failed"], Some(DONE_TIME)).await?;
    after_end(&gateway, &container).await
}

pub async fn pause(State(gateway): Shared, Path(name): Path<String>) -> Result<StatusCode> {
    let container = Container::find(&gateway, &name).await?;
    match container.state() {
        container::State::Running => {}
        container::State::Paused => {
            return Err(Error::conflict(format!("container {} is already paused", container.id)));
        }
        _ => return Err(Error::not_running(&container.id)),
    }
    gateway.client().call(endpoint::PauseVm.at((gateway.project(), &container.key))).await?;
    reach(container.at(&gateway), Inactive::Paused, Some(DONE_TIME)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn unpause(State(gateway): Shared, Path(name): Path<String>) -> Result<StatusCode> {
    let container = Container::find(&gateway, &name).await?;
    if container.state() != container::State::Paused {
        return Err(Error::conflict(format!("Container {} is not paused", container.id)));
    }
    gateway.client().call(endpoint::UnpauseVm.at((gateway.project(), &container.key))).await?;
    container.at(&gateway).wait(&["running", "stopped", "failed"], Some(DONE_TIME)).await?;
    Ok(StatusCode::NO_CONTENT)
}
