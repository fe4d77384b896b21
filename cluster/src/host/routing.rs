//! Sends the routing of this host to netd, through the agent, and records the state of its tunnels.
//!
//! It is a task of its own, so a slow netd delays neither plans nor leases.

mod start;

use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{AgentError, ProblemKind};
use blixard_netd_api::routing::{AddressLease, RoutingUpdate};
use tokio_util::sync::CancellationToken;

use super::Agent;
use super::local::{Local, Routed};
use crate::errors::chain;
use crate::raft::Consensus;
use crate::raft::unread::Unread;
use crate::state::mesh::MeshCommand;
use crate::state::routing::{Difference, Routing, concerns};
use crate::state::{Command, Proposal, State};

/// Time between two questions to netd, which cannot tell the node that it has restarted.
const POLL: Duration = Duration::from_secs(1);
/// The same while the host has pool addresses. Each question renews them.
const RENEW: Duration = Duration::from_millis(500);
/// Longest pause after a failure.
const RETRY: Duration = Duration::from_millis(500);

/// The task that keeps netd's routing up to date.
pub struct RoutingSync {
    /// The agent.
    pub agent: Arc<dyn Agent>,
    /// Source of the routing, and where reports are proposed.
    pub consensus: Consensus,
    /// Where netd's answers are kept.
    pub local: Arc<Local>,
}

/// The routing, and how much of it netd has.
struct Delivery {
    routing: Routing,
    /// The changes that the routing has not followed yet.
    unread: Arc<Unread>,
    /// The number of the newest update.
    number: u64,
    /// Whether netd has confirmed that number.
    is_confirmed: bool,
}

impl Delivery {
    /// The update that netd needs after this difference. `asks`: return one even if it needs none.
    fn update(&mut self, Difference { put, remove, .. }: Difference, asks: bool) -> Option<RoutingUpdate> {
        let mut update = RoutingUpdate { base: Some(self.number), put, remove, ..RoutingUpdate::default() };
        if !self.is_confirmed {
            update =
                RoutingUpdate { put: self.routing.entries().cloned().collect(), ..RoutingUpdate::default() };
        } else if update.put.is_empty() && update.remove.is_empty() {
            return asks.then_some(RoutingUpdate { number: self.number, ..update });
        }
        (self.number, self.is_confirmed) = (self.number.wrapping_add(1), false);
        Some(RoutingUpdate { number: self.number, ..update })
    }
}

impl RoutingSync {
    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(async { tokio::join!(self.deliver(), self.report()) }).await;
    }

    async fn deliver(&self) {
        self.until_state_is_current().await;
        let (clock, mut revisions) = (self.consensus.clock(), self.consensus.replica().revisions());
        // A late request of an earlier process must not match the numbers of this one.
        let (routing, number) = (Routing::new(self.consensus.node()), clock.monotonic_us());
        let unread = self.consensus.replica().follow(concerns);
        let mut delivery = Delivery { routing, unread, number, is_confirmed: false };
        let (mut asks, mut logged) = (true, String::new());
        // It outlives a round, so that a busy log does not put the question off.
        let mut poll = Box::pin(clock.beat(POLL));
        loop {
            revisions.mark_unchanged();
            let sent = self.send(&mut delivery, asks).await;
            let holds = self.consensus.replica().state().holds_addresses(self.consensus.node());
            let has_entries = holds || delivery.routing.entries().next().is_some();
            if let Err(error) = sent {
                // The agent refuses until it has got a plan from this process.
                let is_early = matches!(&error, AgentError::Refused(it) if it.kind == ProblemKind::NotNow);
                if has_entries && !is_early && std::mem::replace(&mut logged, chain(&error)) != logged {
                    tracing::warn!("cannot send the routing of this host to netd: {logged}");
                }
                self.local.routed.send_if_modified(|routed| routed.status.take().is_some());
                clock.beat(RETRY).await;
                asks = true;
                continue;
            }
            logged.clear();
            asks = tokio::select! {
                biased;
                () = &mut poll, if has_entries => true,
                changed = revisions.changed() => if changed.is_ok() { false } else { return },
            };
            if asks {
                poll = Box::pin(clock.beat(if holds { RENEW } else { POLL }));
            }
        }
    }

    /// Brings netd up to the newest revision.
    async fn send(&self, delivery: &mut Delivery, asks: bool) -> Result<(), AgentError> {
        // If netd has restarted, it ignores the first update, and the second one has all entries.
        for _ in 0..2 {
            let (revision, mesh, lease, difference) = {
                let state = self.consensus.replica().state();
                let difference = delivery.routing.update(&state, delivery.unread.take());
                (state.revision(), state.mesh_spec(self.consensus.node()), self.lease(&state), difference)
            };
            let Some(update) = delivery.update(difference, asks) else {
                self.local.routed.send_modify(|routed| routed.revision = revision);
                return Ok(());
            };
            let status = self.agent.route(RoutingUpdate { lease, ..update }).await?;
            delivery.is_confirmed = status.number == Some(delivery.number);
            if delivery.is_confirmed {
                self.local.routed.send_replace(Routed { revision, status: Some(Arc::new(status)), mesh });
                return Ok(());
            }
        }
        Err(AgentError::Confused)
    }

    /// The lease for the pool addresses of this very state. A later one may have withdrawn them.
    fn lease(&self, state: &State) -> AddressLease {
        if !state.has_leases() {
            return AddressLease::Endless;
        }
        let lease = self.consensus.pulse().holder().lease(state.revision());
        lease.map_or(AddressLease::Unknown, |lease| AddressLease::Until(lease.until_ms))
    }

    /// Announces this host's key, and why it has no tunnels.
    async fn report(&self) {
        let (node, mut changes) = (self.consensus.node(), self.local.routed_changes());
        while changes.changed().await.is_ok() {
            let Routed { status: Some(status), mesh: Some(spec), .. } = self.local.routed() else { continue };
            let news = self.consensus.replica().state().tunnel_news(node, &spec, &status);
            let Some(command) = news else { continue };
            if !self.propose(command.clone()).await {
                self.consensus.clock().beat(RETRY).await;
            } else if let MeshCommand::Report { problem: Some(problem), .. } = command {
                tracing::warn!("the VMs of this host do not reach those of other hosts: {problem}");
            }
        }
    }

    async fn propose(&self, command: MeshCommand) -> bool {
        let (now_ms, command) = (self.consensus.clock().now_ms(), Command::Mesh(command));
        matches!(
            self.consensus.propose(Proposal { now_ms, key: None, by: None, command }).await,
            Ok((_, Ok(_)))
        )
    }
}
