//! Waits for the end of a container's workload.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::Response;
use blixard_api::client::Wait;
use blixard_api::endpoint;
use blixard_workflow::error::unless;
use blixard_workflow::exit::ended;
use blixard_workflow::wait::ONE_WAIT;
use serde_json::json;

use super::remove;
use crate::container::{self, Container};
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::pipe::{self, JSON};
use crate::query::Query;

/// The phases of a start before its end.
const BEGUN: [&str; 6] = ["pending", "preparing", "starting", "running", "paused", "stopping"];
/// A start that another program has asked for may come and go between two waits for those phases.
const LOOK: Duration = Duration::from_secs(5);
/// Pause before each request that holds a VM, or that follows a failure of the node.
const PAUSE: Duration = Duration::from_secs(1);
/// Docker's exit code of a container that could not be started.
const NOT_STARTED: u8 = 128;

/// The headers go out at once, because `docker run` sends its start only after them.
pub async fn wait(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<Response> {
    let condition = query.text("condition").unwrap_or("not-running").to_owned();
    if !["not-running", "next-exit", "removed"].contains(&condition.as_str()) {
        return Err(Error::invalid(format!("invalid condition: {condition:?}")));
    }
    let container = Container::find(&gateway, &name).await?;
    Ok(pipe::respond(JSON, async move |pipe| {
        let answer = match exit_code(&gateway, container, &condition).await {
            Ok(code) => json!({ "StatusCode": code }),
            Err(error) => json!({ "StatusCode": 125, "Error": { "Message": error.message } }),
        };
        pipe.line(answer).await;
        Ok(())
    }))
}

async fn exit_code(gateway: &Gateway, mut container: Container, condition: &str) -> Result<u8> {
    let code = |container: &Container| container.run().map(|run| run.exit_code);
    if condition == "not-running" && !runs(&container) {
        return Ok(code(&container).unwrap_or(0));
    }
    let (held, removes) = (container.clone(), condition == "removed" && container.is_removed_at_end());
    let work = async {
        loop {
            // A forced removal kills the workload.
            let if_removed = if runs(&container) && !ended(&container.vm) {
                137
            } else {
                code(&container).unwrap_or(NOT_STARTED)
            };
            if removes && container.state() == container::State::Exited {
                return remove::now(gateway, &container).await.map(|()| if_removed);
            }
            let Some(end) = next_end(gateway, &container).await? else { return Ok(if_removed) };
            container = end;
            if condition != "removed" {
                return Ok(code(&container).unwrap_or(0));
            }
        }
    };
    tokio::select! {
        code = work => code,
        never = hold(gateway, &held), if removes => match never {},
    }
}

fn runs(container: &Container) -> bool {
    !matches!(container.state(), container::State::Created | container::State::Exited)
}

/// The container at the end of its present start, or else of its next one. `None` if it is removed first.
async fn next_end(gateway: &Gateway, first: &Container) -> Result<Option<Container>> {
    let is_over = ended(&first.vm) || first.vm.rescue;
    let (wanted, mut starts) = (first.vm.start + u64::from(is_over), gateway.starts.subscribe());
    let (client, project, mut now) = (gateway.client(), gateway.project(), first.clone());
    // The client may have started it before the subscription.
    let mut is_stale = is_over;
    loop {
        let wait = match ended(&now.vm) {
            true => Wait { until: BEGUN.map(str::to_owned).into(), time: LOOK },
            false => Wait { until: vec!["stopped".into(), "failed".into()], time: ONE_WAIT },
        };
        let started = async { while starts.recv().await.is_ok_and(|id| id != first.vm.id) {} };
        let waited = tokio::select! {
            biased;
            () = std::future::ready(()), if std::mem::take(&mut is_stale) => Ok(None),
            () = started, if ended(&now.vm) => Ok(None),
            waited = client.wait_vm(project, &first.key, &wait) => unless(408, waited),
        };
        let read = match waited {
            Ok(None) => client.call(endpoint::GetVm.at((project, &first.key))).await.map(Some),
            other => other,
        };
        match unless(404, read) {
            Ok(Some(Some(vm))) => now = vm.into(),
            Ok(_) => return Ok(None),
            // Containers outlive a restart of the node.
            Err(error) if error.retryable() => tokio::time::sleep(PAUSE).await,
            Err(error) => return Err(error.into()),
        }
        if ended(&now.vm) && !now.vm.rescue && now.vm.start >= wanted {
            return Ok(Some(now));
        }
    }
}

/// Keeps the cluster from removing the VM while its client still reads.
async fn hold(gateway: &Gateway, container: &Container) -> ! {
    loop {
        tokio::time::sleep(PAUSE).await;
        gateway.client().hold_vm(gateway.project(), &container.key).await.ok();
    }
}
