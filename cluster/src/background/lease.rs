//! Passes the lease of this host, which a majority of voters gave, to the agent. The agent freezes
//! VMs when it ends.
//!
//! A lease is based on what the voters knew when they gave it: by then, VMs of this node may have been
//! started elsewhere. So it is passed on only when the agent works by a plan that no longer lists these VMs,
//! or by a newer one (`NodeRecord::lease_from`). An agent that cannot accept a plan with a new image or VM
//! keeps its lease. A cluster with one node has no leases, because no other node could start its VMs.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{AgentError, Generation, ProblemKind};
use tokio_util::sync::CancellationToken;

use super::wake;
use crate::errors::chain;
use crate::host::Agent;
use crate::host::local::{Link, Local, Seen};
use crate::liveness::Renewal;
use crate::raft::Consensus;
use crate::state::{Command, NodeChange, NodeId, Proposal, State};

/// Longest time between two checks, a small part of a lease. Some of the things that a lease waits for change
/// without a signal.
const LOOK: Duration = Duration::from_millis(500);
/// Longest wait for a majority to confirm the state, before the agent is told that there are no leases.
const KNOW_MAX: Duration = Duration::from_secs(1);
/// Most leases that wait until the agent works by a plan that is new enough.
const WAITING_MAX: usize = 64;
/// How much earlier the agent's lease ends for each VM of the host, in microseconds. The kernel freezes one
/// VM after the other. With thousands of them, that takes longer than the cluster waits
/// ([`Settings::freeze_ms`](crate::liveness::Settings::freeze_ms)).
const FREEZE_US: usize = 275;

/// Leases that wait to be passed to the agent. Pure.
#[derive(Debug, Default)]
pub(super) struct LeaseForwarder {
    /// When each lease ends, and the oldest plan that it is valid for. Later leases are behind earlier ones.
    waiting: VecDeque<(u64, u64)>,
    newest_ms: u64,
}

impl LeaseForwarder {
    /// Adds a lease whose revision is applied here, for a host with this many VMs. It is valid for the plan
    /// `generation` and newer ones.
    pub(super) fn take(&mut self, lease: Renewal, generation: u64, vms: usize) {
        if lease.until_ms > self.newest_ms {
            self.newest_ms = lease.until_ms;
            let early_ms = u64::try_from(vms.saturating_mul(FREEZE_US) / 1000).unwrap_or(u64::MAX);
            self.waiting.push_back((lease.until_ms.saturating_sub(early_ms), generation));
            while self.waiting.len() > WAITING_MAX {
                self.waiting.pop_front();
            }
        }
    }

    /// Returns the latest lease that an agent with the plan `planned` may have, and drops the earlier ones.
    pub(super) fn next(&mut self, planned: u64) -> Option<(u64, u64)> {
        let count = self.waiting.iter().take_while(|(_, generation)| *generation <= planned).count();
        self.waiting.drain(..count).next_back()
    }
}

/// What to do about leases in general. Pure.
#[derive(Debug, PartialEq, Eq)]
enum Mode {
    /// Pass leases on. With a value: record also that the agent enforces leases, or that it does not.
    Leases(Option<bool>),
    /// First record that the cluster cannot rely on leases of this host.
    Unrecord,
    /// Then tell the agent that there are no leases.
    End,
    /// There are no leases, and there is nothing to do.
    Nothing,
}

fn mode(state: &State, node: NodeId, enforced: bool) -> Mode {
    let recorded = state.node(node).is_some_and(|record| record.offer.leased);
    if state.has_leases() {
        return Mode::Leases((recorded != enforced).then_some(enforced));
    }
    match (recorded, enforced) {
        (true, _) => Mode::Unrecord,
        (false, true) => Mode::End,
        (false, false) => Mode::Nothing,
    }
}

/// The loop that passes leases to the agent.
pub struct Renewer {
    /// The agent.
    pub agent: Arc<dyn Agent>,
    /// Source of the leases.
    pub consensus: Consensus,
    /// The agent's reports.
    pub local: Arc<Local>,
}

impl Renewer {
    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let mut forwarder = LeaseForwarder::default();
        let mut reports = self.local.changes();
        loop {
            if !wake(&mut reports, self.renewed(), &stop).await {
                return;
            }
            stop.run_until_cancelled(self.look(&mut forwarder)).await;
        }
    }

    /// Waits for a new lease, or until the next check is due.
    async fn renewed(&self) {
        tokio::select! {
            biased;
            () = self.consensus.pulse().renewed() => {}
            () = self.consensus.clock().beat(LOOK) => {}
        }
    }

    async fn look(&self, forwarder: &mut LeaseForwarder) {
        let Some((mode, seen)) = self.pass_on(forwarder).await else { return };
        match mode {
            // A node that has just started may have a state from before other nodes joined.
            Mode::Unrecord | Mode::End if !self.is_still(&mode, seen.report.leased).await => {}
            Mode::Leases(Some(enforced)) => {
                // A leader that hangs makes a proposal wait for longer than a lease. The other voters still
                // give leases, and the VMs are frozen without them.
                let mut recording = pin!(self.record(enforced));
                loop {
                    tokio::select! {
                        biased;
                        () = &mut recording => break,
                        () = self.renewed() => drop(self.pass_on(forwarder).await),
                    }
                }
            }
            Mode::Unrecord => self.record(false).await,
            Mode::End => self.renew(None, seen.report.generation.0).await,
            Mode::Leases(None) | Mode::Nothing => {}
        }
    }

    /// Passes the newest possible lease to the agent, if the cluster has leases. Returns the mode and the
    /// agent's report, unless the agent does not answer.
    async fn pass_on(&self, forwarder: &mut LeaseForwarder) -> Option<(Mode, Seen)> {
        let host = self.local.host();
        let (Link::Up, Some(seen)) = (host.link, host.seen) else { return None };
        let node = self.consensus.node();
        let mode = {
            let state = self.consensus.replica().state();
            let lease = self.consensus.pulse().holder().lease(state.revision());
            if let (Some(lease), Some(record)) = (lease, state.node(node)) {
                forwarder.take(lease, record.lease_from(), state.vm_count_on(node));
            }
            mode(&state, node, seen.report.leased)
        };
        if matches!(mode, Mode::Leases(_))
            && let Some((until_ms, generation)) = forwarder.next(seen.report.generation.0)
            && until_ms > self.consensus.clock().boottime_ms()
        {
            self.renew(Some(until_ms), generation).await;
        }
        Some((mode, seen))
    }

    /// Whether the mode is still the same with everything that a majority has agreed on.
    async fn is_still(&self, so: &Mode, enforced: bool) -> bool {
        let known = tokio::time::timeout(KNOW_MAX, self.consensus.linearize()).await;
        let state = self.consensus.replica().state();
        matches!(known, Ok(Ok(()))) && mode(&state, self.consensus.node(), enforced) == *so
    }

    async fn renew(&self, until_ms: Option<u64>, generation: u64) {
        let problem = match self.agent.renew(until_ms, Generation(generation)).await {
            Ok(()) => None,
            // The agent has an older plan, for example after a restart. It gets the newest one.
            Err(AgentError::Refused(problem)) if problem.kind == ProblemKind::NotNow => None,
            Err(error) => Some(format!("the agent does not accept the lease: {}", chain(&error))),
        };
        if let Some(problem) = &problem {
            tracing::warn!("{problem}");
        }
        self.local.lease_told(problem);
    }

    async fn record(&self, leased: bool) {
        let command = Command::Node { node: self.consensus.node(), change: NodeChange::Leased(leased) };
        let proposal = Proposal { now_ms: self.consensus.clock().now_ms(), key: None, by: None, command };
        match self.consensus.propose(proposal).await {
            Ok(_) => tracing::info!(leased, "recorded whether the agent enforces leases"),
            Err(error) => tracing::debug!("cannot record whether the agent enforces leases: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::testing::Cluster;

    #[test]
    fn a_lease_waits_for_the_plan_that_it_requires_and_not_for_newer_ones() {
        let mut forwarder = LeaseForwarder::default();
        let lease = |until_ms| Renewal { until_ms, revision: 0 };
        forwarder.take(lease(100), 5, 1);
        assert_eq!(forwarder.next(4), None);
        forwarder.take(lease(200), 9, 1);
        forwarder.take(lease(200), 12, 1);
        assert_eq!(forwarder.next(7), Some((100, 5)), "a plan that changes all the time does not delay it");
        forwarder.take(lease(300), 10, 1);
        assert_eq!(forwarder.next(20), Some((300, 10)), "the latest");
        assert_eq!(forwarder.next(20), None, "once");
    }

    #[test]
    fn a_host_with_thousands_of_vms_begins_to_freeze_them_earlier() {
        let mut forwarder = LeaseForwarder::default();
        forwarder.take(Renewal { until_ms: 5_000, revision: 0 }, 1, 10);
        assert_eq!(forwarder.next(1), Some((4_998, 1)));
        forwarder.take(Renewal { until_ms: 5_500, revision: 0 }, 1, 4_000);
        assert_eq!(forwarder.next(1), Some((4_400, 1)));
    }

    #[test]
    fn a_single_node_records_that_it_has_no_leases_before_it_ends_them() {
        let record = |cluster: &mut Cluster, leased| {
            cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Leased(leased) }).unwrap();
        };
        let mut alone = Cluster::new(16);
        assert_eq!(mode(&alone.state, NodeId(1), false), Mode::Nothing);
        record(&mut alone, true);
        assert_eq!(mode(&alone.state, NodeId(1), true), Mode::Unrecord);
        record(&mut alone, false);
        assert_eq!(mode(&alone.state, NodeId(1), true), Mode::End);
        let mut two = Cluster::with_nodes(16, 2);
        assert_eq!(mode(&two.state, NodeId(1), false), Mode::Leases(None));
        assert_eq!(mode(&two.state, NodeId(1), true), Mode::Leases(Some(true)));
        record(&mut two, true);
        assert_eq!(mode(&two.state, NodeId(1), true), Mode::Leases(None));
        assert_eq!(
            mode(&two.state, NodeId(1), false),
            Mode::Leases(Some(false)),
            "the agent has forgotten it"
        );
    }
}
