//! Starts the work of this node for moves: as their source, as their target, and as the leader.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::lead;
use crate::moves::outcome::Silences;
use crate::moves::source::{AT_ONCE, Sender};
use crate::moves::target::Receiver;
use crate::operations::Shared;
use crate::raft::Consensus;
use crate::raft::peer::server::MoveConnection;
use crate::state::Command;

/// Drives the moves from this node until `stop`.
pub(crate) async fn send(api: Shared, stop: CancellationToken) {
    let sender = Sender {
        consensus: api.consensus.clone(),
        agent: Arc::clone(&api.agent),
        local: Arc::clone(&api.local),
        standbys: Arc::clone(&api.standbys),
        tuning: api.controls.tuning.clone(),
        folder: api.folder.clone(),
        turns: Arc::new(Semaphore::new(AT_ONCE)),
    };
    let (here, mut revisions) = (api.consensus.node(), api.consensus.replica().revisions());
    let (mut tasks, mut driven) = (JoinSet::new(), HashMap::new());
    loop {
        revisions.mark_unchanged();
        for record in api.consensus.replica().state().moves_on(here) {
            if record.from == here
                && record.is_before_handover()
                && !driven.values().any(|id| *id == record.id)
            {
                let task = tasks.spawn(sender.clone().drive(Arc::clone(record), stop.clone()));
                driven.insert(task.id(), record.id);
            }
        }
        api.local.sends(driven.values().copied().collect());
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(ended) = tasks.join_next_with_id() => {
                driven.remove(&ended.map_or_else(|error| error.id(), |(task, ())| task));
            }
            changed = revisions.changed() => if changed.is_err() { break },
        }
    }
    while tasks.join_next().await.is_some() {}
}

/// Serves the connections for moves to this node until `stop`.
pub(crate) async fn receive(
    api: Shared,
    mut connections: mpsc::Receiver<MoveConnection>,
    stop: CancellationToken,
) {
    let (agent, local) = (Arc::clone(&api.agent), Arc::clone(&api.local));
    let (consensus, standbys) = (api.consensus.clone(), super::standbys::context_of(&api));
    let (receiver, mut tasks) = (Receiver { consensus, agent, local, standbys }, JoinSet::new());
    while let Some(Some(connection)) = stop.run_until_cancelled(connections.recv()).await {
        while tasks.try_join_next().is_some() {}
        tasks.spawn(receiver.clone().serve(connection));
    }
}

/// While this node leads and until `stop`, fails the moves of silent nodes.
pub async fn watch(consensus: Consensus, stop: CancellationToken) {
    let mut silences = Silences::default();
    let failures = || {
        let failures = silences.failures(&consensus.replica().state(), Instant::now());
        failures.into_iter().map(Command::Move).collect()
    };
    lead(&consensus, failures, &stop).await;
}
