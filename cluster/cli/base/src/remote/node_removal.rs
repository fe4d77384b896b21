//! Removes a node, and waits while other nodes copy its images and kernels.

use std::time::{Duration, Instant};

use blixard_api::cluster::{LAST_COPY, NodeView};
use blixard_api::endpoint;

use super::context::Context;
use crate::error::CliError;
use crate::output::progress::Progress;

/// Repeats the removal while the node has last copies. The node that answers waits before each refusal.
pub async fn remove_node(
    context: &Context,
    name: &str,
    force: bool,
    timeout: Duration,
) -> Result<NodeView, CliError> {
    let progress = Progress::start(context.output, &format!("removing {name}"));
    let (begin, mut shown) = (Instant::now(), String::new());
    loop {
        let error = match context.client.call(endpoint::DeleteNode.at([name]).flag("force", force)).await {
            Ok(removed) => return Ok(removed),
            Err(error) => error,
        };
        let waits = error.refusal().map(|refusal| &refusal.error).filter(|refusal| {
            begin.elapsed() < timeout && refusal.details.iter().any(|detail| detail.code == LAST_COPY)
        });
        let Some(refusal) = waits else { return Err(error.into()) };
        if refusal.message != shown && !context.output.quiet {
            shown.clone_from(&refusal.message);
            progress.note(&format!("{shown}; waiting until other nodes have them"));
        }
    }
}
