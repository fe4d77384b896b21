//! The leader gives the mesh its first settings, as soon as the hosts need tunnels.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::mesh::first_settings;
use crate::operations::Shared;
use crate::state::Command;
use crate::state::mesh::MeshCommand;

/// Time between two attempts.
const PAUSE: Duration = Duration::from_millis(250);
/// How often the leader asks again for nodes that do not answer. One that has just joined is restarting.
const PATIENCE: u32 = 4;
/// Time between two attempts if no range is free.
const FULL_PAUSE: Duration = Duration::from_secs(60);

pub async fn run(api: Shared, stop: CancellationToken) {
    stop.run_until_cancelled(form(&api)).await;
}

async fn form(api: &Shared) {
    let replica = api.consensus.replica();
    let (mut revisions, mut attempts) = (replica.revisions(), 0_u32);
    while replica.state().mesh().is_none() {
        if !replica.state().needs_mesh() {
            if revisions.changed().await.is_err() {
                return;
            }
        } else if api.consensus.leads() {
            let (hosts, silent) = api.facts_of_hosts().await;
            let settings = first_settings(&replica.state(), &hosts, None);
            attempts = attempts.saturating_add(1);
            match settings {
                Some(_) if !silent.is_empty() && attempts <= PATIENCE => {}
                Some(first) => {
                    super::propose(&api.consensus, vec![Command::Mesh(MeshCommand::Form(first))]).await
                }
                None => tokio::time::sleep(FULL_PAUSE).await,
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
