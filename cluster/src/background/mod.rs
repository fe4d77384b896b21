//! What a node does by itself, without a request. Each task compares the present state with the wanted one
//! and does what is missing, so nothing depends on seeing each change.
//!
//! * [`upkeep`]: the leader places VMs without a node, drains nodes, and restarts VMs
//! * `jobs`: the leader starts jobs when they are due
//! * `rollouts`, `replicas`: the leader advances the rollouts of applications, and replaces lost replicas
//! * `backups`, `backup_restores`: save, check, delete and restore backups
//! * `schedules`: the leader creates the backups and snapshots that are due, and removes expired ones
//! * [`moves`]: sends and receives VMs and volumes; the leader fails the moves of silent nodes
//! * `standbys`: sends cuts of disks to their standbys, stores those of others, and recovers them
//! * `standby_nodes`: the leader chooses the nodes of standby copies
//! * `state_backups`: backs up the state and its log
//! * [`membership`]: the leader decides who is a member and who votes
//! * `lost_nodes`: the leader brings back what a lost node had, and removes it
//! * `notify`: the leader tells notifiers about problems
//! * `mesh`: the leader gives the mesh its first settings
//! * `auto_remove`: the leader removes VMs of `run --rm` that have ended
//! * `expiry`: the leader removes or suspends VMs whose time to live has ended
//! * [`heartbeats`]: every node sends heartbeats, and the leader watches for silent nodes
//! * `addresses`: moves pool addresses between hosts
//! * `subnets`: the leader adds subnets to full networks
//! * `backends`: lets this node's VMs leave and join their services
//! * `events`: limits the number of events
//! * `identity`: renews this node's certificate, announces what has changed about the node
//! * `keep`: fetches the images that this node keeps for others
//! * [`lease`]: passes the lease of this host to its agent
//! * [`lease_file`]: writes the lease to a file, for when the agent does not answer
//! * `link`: gives `blixard-link` its plan while the cluster has hosts behind NAT
//! * `paths`: probes the paths through the mesh, and answers the probes of other nodes
//! * `resolvers`: finds the name servers that guests can use
//! * `api_certificate`: renews the certificate for clients
//! * `job_images`, `job_results`: convert the images of jobs, and record how their VMs have ended
//! * `memory_keys`: gives the agent the keys for the saved memory of VMs with secrets
//! * `secret_keys`, `secret_delivery`: fetch the keys of secrets, and give guests their secrets
//! * `docker_sockets`: connects the clients of Docker's socket in guests to the gateway
//! * `audit`, `audit_notes`: trim and complete the audit log, and add requests that change nothing
//! * `stored_values`: keeps the encryption of this node's files up to date
//! * `sweep`, `reserve`: remove content that is not needed, and keep a reserve of disk space
//! * `full_disk`: tells the cluster while a disk of this host is full
//! * `telemetry`, `vm_metrics`, `metric_export`, `starts`: metrics and spans, and their export
//! * `usage`: keeps the history of the host and its VMs, and reports anomalies
//!
//! `driver` starts, names and stops these tasks. It also runs the main loops of other parts: the listeners of
//! the API, `host/sync.rs`, `hooks/follow.rs` and the export of traces. The tasks of `raft` end with
//! consensus, which must outlive all others.

pub(crate) mod addresses;
pub(crate) mod api_certificate;
pub(crate) mod audit;
pub(crate) mod audit_notes;
pub(crate) mod auto_remove;
pub(crate) mod backends;
pub(crate) mod backup_restores;
pub(crate) mod backups;
pub(crate) mod docker_sockets;
pub(crate) mod driver;
pub(crate) mod events;
pub(crate) mod expiry;
pub(crate) mod full_disk;
pub mod heartbeats;
pub(crate) mod identity;
pub(crate) mod job_images;
pub(crate) mod job_results;
pub(crate) mod jobs;
pub(crate) mod keep;
pub mod lease;
pub mod lease_file;
pub(crate) mod link;
pub(crate) mod lost_nodes;
pub mod membership;
pub(crate) mod memory_keys;
pub(crate) mod mesh;
mod metric_export;
pub mod moves;
pub(crate) mod notify;
pub(crate) mod paths;
pub(crate) mod replicas;
pub(crate) mod reserve;
pub(crate) mod resolvers;
pub(crate) mod rollouts;
pub(crate) mod schedules;
pub(crate) mod secret_delivery;
pub(crate) mod secret_keys;
pub(crate) mod standby_nodes;
pub(crate) mod standbys;
mod starts;
pub(crate) mod state_backups;
pub(crate) mod stored_values;
pub(crate) mod subnets;
pub(crate) mod sweep;
mod tasks;
pub(crate) mod telemetry;
pub mod upkeep;
mod usage;
mod vm_metrics;

use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::raft::Consensus;
use crate::state::{Command, Proposal};
use crate::watch::Receiver;

/// Proposals of the leader that are under way at once.
const PROPOSALS_AT_ONCE: usize = 256;
/// Least time between two rounds of the leader's work, so that one round handles many changes.
const LOOK_PAUSE: Duration = Duration::from_millis(100);
/// Longest time between two rounds. Pauses and deadlines end without any change of the state.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Proposes what `work` returns, the most important command first, while this node leads and until `stop`.
async fn lead(consensus: &Consensus, mut work: impl FnMut() -> Vec<Command>, stop: &CancellationToken) {
    let mut revisions = consensus.replica().revisions();
    loop {
        revisions.mark_unchanged();
        if consensus.leads() {
            stop.run_until_cancelled(propose(consensus, work())).await;
        }
        let looked = Instant::now();
        if !wake(&mut revisions, consensus.clock().beat(LOOK_AGAIN), stop).await {
            return;
        }
        stop.run_until_cancelled(tokio::time::sleep_until(looked + LOOK_PAUSE)).await;
    }
}

/// Proposes commands that the leader has derived from the state. They enter the log in this order, and one
/// flush covers many of them. What fails is due again in the next round.
async fn propose(consensus: &Consensus, mut commands: Vec<Command>) {
    // These would be refused in each round.
    commands.retain(|command| {
        let state = consensus.replica().state();
        state.check_recovery(command).is_ok()
            && state.check_disks(command).is_ok()
            && crate::state::upgrade::check(&state, command).is_ok()
    });
    let proposals = futures::stream::iter(commands).map(async |command| {
        let kind = command.kind();
        let proposal = Proposal { now_ms: consensus.clock().now_ms(), key: None, by: None, command };
        match consensus.propose(proposal).await {
            Ok((_, Ok(_))) => {}
            // The state has changed since.
            Ok((_, Err(refusal))) => tracing::debug!("{kind}: {refusal}"),
            Err(error) => tracing::debug!("cannot propose {kind}: {error}"),
        }
    });
    proposals.buffered(PROPOSALS_AT_ONCE).for_each(async |()| ()).await;
}

/// Waits until `changes` has a value that was not seen yet, or `timer` ends. Returns false when the task must
/// end: `stop` was cancelled, or the value can no longer change.
async fn wake<T>(
    changes: &mut Receiver<T>,
    timer: impl Future<Output = ()>,
    stop: &CancellationToken,
) -> bool {
    let woken = async {
        tokio::select! {
            biased;
            changed = changes.changed() => changed.is_ok(),
            () = timer => true,
        }
    };
    stop.run_until_cancelled(woken).await == Some(true)
}
