//! Moves the VMs and volumes of nodes away before `node rm` removes them.

use std::time::Duration;

use blixard_api::cluster::NodeState;
use blixard_api::endpoint;

use super::departures::{self, Departure, listed, status};
use super::drain::{is_unavailable, show_plan};
use crate::error::CliError;
use crate::remote::context::Context;

/// Drains those of the nodes that are up and have data, if that loses nothing. All are drained at once, so
/// that nothing moves from one to the next. The removal itself refuses whatever else is left on a node.
pub async fn empty(context: &Context, names: &[String], timeout: Duration) -> Result<(), CliError> {
    let mut living = Vec::new();
    for name in names {
        match context.client.call(endpoint::GetNode.at([name])).await {
            Ok(node) if node.status == NodeState::Up => living.push(name.clone()),
            Err(error) if !is_unavailable(&error) => return Err(error.into()),
            _ => {}
        }
    }
    let status = match status(context, &living).await {
        Err(error) if is_unavailable(&error) => return Ok(()),
        status => status?,
    };
    let mut left = Departure::all(&status.vms, &status.volumes);
    if left.is_empty() && status.unfinished_moves == 0 {
        return Ok(());
    }
    left.retain(|it| it.is_stuck);
    if !left.is_empty() {
        // The removal refuses, unless these have their data on a storage and can be given to another node.
        let text = format!("No drain begins, because not everything can leave:{}", listed(&left));
        text.lines().for_each(|line| context.note(line));
        return Ok(());
    }
    if !context.output.quiet && !context.output.structured() {
        show_plan(context, &status.vms, &status.volumes);
    }
    for name in &living {
        // A drain that is under way keeps its grace time.
        if !context.client.call(endpoint::GetNode.at([name])).await?.draining {
            context.client.drain(name, None).await?;
        }
    }
    departures::wait(context, &living, timeout).await
}
