//! The stream of a node's own plan. This is all that the code which sends plans to an agent needs from the
//! cluster. So a node without a replica can do the same work behind the same trait, from a feed that a
//! replica filters for it.
//!
//! The contract is small on purpose. A feed is level-triggered: it returns the newest plan, not every plan.
//! Equal generations mean equal plans, and generations never decrease. A feed that cannot reach its source
//! waits inside [`PlanFeed::next`].

use std::sync::Arc;

use blixard_state::planner::{self, NextPlan, Planner};

use super::local::Local;
use crate::raft::Consensus;
use crate::raft::unread::Unread;
use crate::watch;

/// The stream of one node's plan.
pub trait PlanFeed: Send {
    /// Waits until the generation of the newest plan differs from `after`, and returns the plan. `None` when
    /// there will be no more plans. With `after`, the caller has the plan that was returned last, and may get
    /// the difference from it.
    fn next(&mut self, after: Option<u64>) -> impl Future<Output = Option<NextPlan>> + Send;
}

/// The feed of a node that holds a replica.
pub struct ReplicaFeed {
    consensus: Consensus,
    local: Arc<Local>,
    revisions: watch::Receiver<u64>,
    planner: Planner,
    unread: Arc<Unread>,
}

impl ReplicaFeed {
    /// A feed with the plans of this member's node.
    pub fn new(consensus: Consensus, local: Arc<Local>) -> Self {
        let revisions = consensus.replica().revisions();
        let unread = consensus.replica().follow(planner::concerns);
        Self { consensus, local, revisions, planner: Planner::default(), unread }
    }

    fn newest(&mut self, after: Option<u64>) -> Option<NextPlan> {
        let node = self.consensus.node();
        let state = self.consensus.replica().state();
        let generation = state.node(node)?.plan_generation;
        if Some(generation) == after {
            return None;
        }
        if after.is_none() {
            self.planner = Planner::default();
        }
        self.planner.next(&state, node, self.unread.take().as_ref())
    }
}

impl PlanFeed for ReplicaFeed {
    async fn next(&mut self, after: Option<u64>) -> Option<NextPlan> {
        let local = Arc::clone(&self.local);
        loop {
            let planning = local.planning.write().await;
            // Mark before reading the state, so that a change in between wakes this task again.
            self.revisions.mark_unchanged();
            if let Some(plan) = self.newest(after) {
                return Some(plan);
            }
            drop(planning);
            self.revisions.changed().await.ok()?;
        }
    }
}
