//! The leader adds a subnet to full networks. A request does that itself, but the run of a job has none.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::operations::Shared;

/// Time between two checks. A run of a job waits meanwhile.
const LOOK: Duration = Duration::from_secs(30);

/// Runs until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    while stop.run_until_cancelled(api.consensus.clock().beat(LOOK)).await.is_some() {
        if api.consensus.leads() {
            stop.run_until_cancelled(grow(&api)).await;
        }
    }
}

async fn grow(api: &Shared) {
    let full: Vec<String> = {
        let state = api.consensus.replica().state();
        let full = state.networks().filter(|network| network.grows && state.is_full(network));
        full.map(|network| network.name.clone()).collect()
    };
    for network in full {
        if let Err(failure) = api.grow_network(&network).await {
            tracing::warn!(network, "cannot add a subnet to a full network: {}", failure.body.message);
        }
    }
}
