//! Decides when a node that has started may replace the routing of its host. Its state may be old, restored
//! or empty, while the routes in the kernel still work.

use std::time::Duration;

use blixard_agent_api::HostReport;
use blixard_netd_api::routing::RoutingUpdate;
use tokio::time::Instant;

use super::{RETRY, RoutingSync};
use crate::state::{NodeId, State};

/// Longest wait for the other hosts of a restored cluster. Some may be lost, and new VMs need routes.
const OTHERS_MAX: Duration = Duration::from_secs(60);

/// A removal is final, so no leader has to confirm it. None would answer.
fn was_removed(state: &State, node: NodeId) -> bool {
    state.node(node).is_none() && state.cluster().is_some_and(|cluster| node < cluster.next_node)
}

/// An agent with VMs refuses the plans of another cluster, and those of a state that is older than its own.
fn follows(agent: &HostReport, state: &State, node: NodeId) -> bool {
    let plans = state.node(node).map(|record| record.lease_from()..=record.plan_generation);
    plans.is_some_and(|plans| plans.contains(&agent.generation.0)) && !state.is_unheard(node)
}

impl RoutingSync {
    /// Waits until the state knows at least as much as the one from which netd has its routing.
    pub(super) async fn until_state_is_current(&self) {
        let (node, replica) = (self.consensus.node(), self.consensus.replica());
        let (mut revisions, mut hosts) = (replica.revisions(), self.local.changes());
        let mut restored_since = None;
        loop {
            revisions.mark_unchanged();
            let seen = hosts.borrow_and_update().seen.clone();
            let (is_removed, is_followed) = {
                let state = replica.state();
                seen.map_or((false, false), |seen| {
                    (was_removed(&state, node), follows(&seen.report, &state, node))
                })
            };
            if is_removed {
                return;
            }
            if !is_followed {
                // This task owns both senders, so neither ends.
                tokio::select! { biased; _ = revisions.changed() => {}, _ = hosts.changed() => {} }
            } else if self.consensus.linearize().await.is_ok()
                && self.has_adopted(*restored_since.get_or_insert_with(Instant::now)).await
            {
                return;
            } else {
                self.consensus.clock().beat(RETRY).await;
            }
        }
    }

    /// Whether a restored state has caught up with the running network.
    async fn has_adopted(&self, since: Instant) -> bool {
        let awaits_others = {
            let state = self.consensus.replica().state();
            if !state.is_recovering() {
                return true;
            }
            state.nodes().any(|node| state.is_unheard(node.id) && !node.offer.vouched)
        };
        let question = RoutingUpdate { base: Some(0), ..RoutingUpdate::default() };
        let Ok(running) = self.agent.route(question).await else { return false };
        // The newer VMs of a host are unknown until it has been compared.
        !awaits_others || running.number.is_none() || since.elapsed() >= OTHERS_MAX
    }
}
