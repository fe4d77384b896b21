//! Limits how often the leader sends to a learner.
//!
//! No commit and no read waits for learners. Without a limit, each batch of entries and each linearizable
//! read would cost the leader a request to every host. With it, a learner of a busy cluster gets fewer and
//! larger requests.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::metrics::RaftServerMetrics;
use tokio::time::{Instant, sleep_until};

use crate::state::NodeId;
use crate::types::Types;
use crate::watch;

/// How often one kind of request is sent to a learner.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limit {
    /// The pause between two requests, for each member of the cluster.
    per_member: Duration,
    pause_max: Duration,
    /// So many requests need no pause after a quiet time.
    burst: u32,
}

/// About 4,000 requests a second to all learners together. The burst covers the start of a few VMs.
pub(super) const ENTRIES: Limit =
    Limit { per_member: Duration::from_micros(250), pause_max: Duration::from_millis(100), burst: 16 };
/// About 400 a second. Three of the longest pauses are shorter than the silence of a failed member.
pub(super) const HEARTBEATS: Limit =
    Limit { per_member: Duration::from_micros(2500), pause_max: Duration::from_millis(500), burst: 1 };

/// The membership. It is known once openraft has started, which needs the network first.
pub(super) type Roles = Arc<OnceLock<watch::Receiver<RaftServerMetrics<Types>>>>;

/// The requests of one kind to one member.
pub(super) struct Pace {
    roles: Roles,
    node: NodeId,
    limit: Limit,
    /// When the pauses of all earlier requests have ended.
    paid_at: Instant,
}

impl Pace {
    pub(super) fn new(roles: Roles, node: NodeId, limit: Limit) -> Self {
        Self { roles, node, limit, paid_at: Instant::now() }
    }

    /// Waits until the next request may be sent.
    pub(super) async fn turn(&mut self) {
        if let Some(members) = self.members_if_learner() {
            self.turn_among(members).await;
        }
    }

    fn members_if_learner(&self) -> Option<u32> {
        let metrics = self.roles.get()?.borrow();
        let membership = metrics.membership_config.membership();
        let votes = membership.get_joint_config().iter().any(|voters| voters.contains(&self.node));
        (!votes).then(|| u32::try_from(membership.nodes().count()).unwrap_or(u32::MAX))
    }

    async fn turn_among(&mut self, members: u32) {
        let Limit { per_member, pause_max, burst } = self.limit;
        let (pause, now) = (per_member.saturating_mul(members).min(pause_max), Instant::now());
        let paid_at = self.paid_at.max(now);
        let wait = (paid_at - now).saturating_sub(pause * burst.saturating_sub(1));
        if !wait.is_zero() {
            sleep_until(now + wait).await;
        }
        self.paid_at = paid_at + pause;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn requests_within(pace: &mut Pace, members: u32, time: Duration) -> u32 {
        let (end, mut count) = (Instant::now() + time, 0);
        while tokio::time::timeout_at(end, pace.turn_among(members)).await.is_ok() {
            count += 1;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn a_larger_cluster_gets_no_more_requests_and_a_quiet_one_waits_for_none() {
        let (second, moment) = (Duration::from_secs(1), Duration::from_millis(1));
        for members in [20, 200] {
            let mut pace = Pace::new(Roles::default(), NodeId(9), ENTRIES);
            assert_eq!(requests_within(&mut pace, members, moment).await, ENTRIES.burst);
            assert_eq!(requests_within(&mut pace, members, second).await * members, 4000);
            tokio::time::sleep(second).await;
            assert_eq!(requests_within(&mut pace, members, moment).await, ENTRIES.burst);
        }
    }
}
