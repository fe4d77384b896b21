//! Writes the lease of this host to a file, for readers that cannot get it from the agent. While the agent is
//! dead, the guard reads it and does not freeze VMs that still have a lease. An agent reads it when it
//! starts. [`lease`](super::lease) sends the same lease to the running agent.
//!
//! This is a separate loop because an agent that hangs blocks the other one.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{AgentClient, Generation, HeldLease};
use tokio_util::sync::CancellationToken;

use super::lease::LeaseForwarder;
use crate::host::local::Local;
use crate::host::upgrade;
use crate::raft::Consensus;

/// Time between two checks, a small part of a lease. The file is behind the lease that the node holds by at
/// most this much.
const LOOK: Duration = Duration::from_secs(1);

/// The loop that writes the lease file.
pub struct LeaseFile {
    /// The agent, for the time in which it has another protocol.
    pub agent: AgentClient,
    /// Where leases come from.
    pub consensus: Consensus,
    /// The agent's reports, which say by which plan it works.
    pub local: Arc<Local>,
    /// Path of the lease file.
    pub path: PathBuf,
    /// Id of the present boot, for which the leases are valid.
    pub boot: String,
}

impl LeaseFile {
    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let Self { agent, consensus, local, path, boot } = self;
        let write = |held: HeldLease| {
            upgrade::pass_lease(&agent, &consensus, &local, &held);
            write(path.clone(), held)
        };
        pass_on(consensus.clone(), Arc::clone(&local), boot, write, stop).await;
    }
}

async fn write(path: PathBuf, held: HeldLease) {
    let file = path.clone();
    match tokio::task::spawn_blocking(move || held.put(&file)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(path = %path.display(), "cannot write the lease file: {error}"),
        Err(error) => tracing::error!("cannot write the lease file: {error}"),
    }
}

/// Passes each newer lease to `write`, until `stop`.
pub async fn pass_on<F: Future<Output = ()>>(
    consensus: Consensus,
    local: Arc<Local>,
    boot: String,
    write: impl Fn(HeldLease) -> F,
    stop: CancellationToken,
) {
    let clock = consensus.clock().clone();
    let mut forwarder = LeaseForwarder::default();
    loop {
        if let Some((until_ms, generation)) = look(&consensus, &local, &mut forwarder) {
            write(HeldLease { boot: boot.clone(), until_ms, generation: Generation(generation) }).await;
        }
        if stop.run_until_cancelled(clock.beat(LOOK)).await.is_none() {
            return;
        }
    }
}

fn look(consensus: &Consensus, local: &Local, forwarder: &mut LeaseForwarder) -> Option<(u64, u64)> {
    // Without a report, pass on every lease: an agent that died before this process started has a plan too.
    // The guard knows that plan and compares its generation.
    let planned = local.host().seen.map_or(u64::MAX, |seen| seen.report.generation.0);
    let state = consensus.replica().state();
    let lease = consensus.pulse().holder().lease(state.revision())?;
    let record = state.node(consensus.node()).filter(|_| state.has_leases())?;
    forwarder.take(lease, record.lease_from(), state.vm_count_on(consensus.node()));
    forwarder.next(planned)
}
