//! Who is a member, which members vote, and which one leads. What the membership should be is decided in
//! the node's `background::membership`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use openraft::type_config::async_runtime::watch::WatchReceiver;
use openraft::{BasicNode, ChangeMembers, Instant, RaftMetrics};
use tokio_util::sync::CancellationToken;

use super::Consensus;
use super::peer::call::Question;
use super::propose::no_leader;
use super::types::Types;
use crate::state::{NodeId, State};

/// A learner has caught up when this many entries or fewer are missing.
const LAG_MAX: u64 = 500;
/// A voter that has not answered for this long is not asked to lead, and is not relied on.
const SILENCE_MAX_MS: u64 = 2_000;
/// Longest wait of a leader that hands over until another one leads.
pub const HAND_OVER_TO_MAX: Duration = Duration::from_secs(5);
/// Pause after a failed attempt to hand over.
const PAUSE: Duration = Duration::from_millis(50);

/// A step toward the desired membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// These nodes become learners.
    Add(BTreeSet<NodeId>),
    /// These nodes become the voters, and the other voters become learners.
    Vote(BTreeSet<NodeId>),
    /// This voter takes over, because the leader must not vote any more. Otherwise it would continue to lead
    /// as a learner. Nodes send heartbeats only to voters, so it could not tell which nodes are alive.
    HandOver(NodeId),
    /// These leave.
    Remove(BTreeSet<NodeId>),
    /// This node has this address. The membership must contain it too: a leader that has just started
    /// may have to reach other members before it can apply the part of the log from which the state
    /// gets the address.
    Address(NodeId, SocketAddr),
}

/// The present membership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// The leader, which decides about the next step.
    pub leader: NodeId,
    /// The voters, in each set that has to agree: one set, or two while the voters change.
    pub sets: Vec<BTreeSet<NodeId>>,
    /// All members.
    pub all: BTreeSet<NodeId>,
    /// Learners and voters that lack few entries.
    pub caught_up: BTreeSet<NodeId>,
    /// Members that do not answer the leader.
    pub silent: BTreeSet<NodeId>,
    /// Addresses of the members.
    pub addresses: BTreeMap<NodeId, String>,
}

impl Members {
    /// Whether a node votes.
    pub fn vote(&self, node: NodeId) -> bool {
        self.sets.iter().any(|set| set.contains(&node))
    }
}

fn members(metrics: &RaftMetrics<Types>) -> Members {
    let membership = metrics.membership_config.membership();
    let last = metrics.last_log_index.unwrap_or(0);
    let near = |index: u64| last.saturating_sub(index) <= LAG_MAX;
    let replication = metrics.replication.iter().flatten();
    let caught_up = replication
        .filter_map(|(node, matched)| matched.as_ref().is_some_and(|id| near(id.index)).then_some(*node));
    let heard = ages(metrics);
    let silent = |node: &NodeId| *node != metrics.id && heard.get(node).is_none_or(|ms| *ms > SILENCE_MAX_MS);
    Members {
        leader: metrics.id,
        silent: membership.nodes().map(|(node, _)| *node).filter(silent).collect(),
        sets: membership.get_joint_config().clone(),
        all: membership.nodes().map(|(node, _)| *node).collect(),
        caught_up: caught_up.chain([metrics.id]).collect(),
        addresses: membership.nodes().map(|(id, node)| (*id, node.addr.clone())).collect(),
    }
}

/// The milliseconds since each member last answered the leader.
fn ages(metrics: &RaftMetrics<Types>) -> BTreeMap<NodeId, u64> {
    let heard = metrics.heartbeat.iter().flatten().filter_map(|(node, at)| {
        let age = at.as_ref()?.elapsed();
        Some((*node, u64::try_from(age.as_millis()).unwrap_or(u64::MAX)))
    });
    heard.collect()
}

impl Consensus {
    /// While this member leads, does the step toward the desired membership that `next` returns.
    ///
    /// # Errors
    /// The reason why the membership cannot be changed now.
    pub async fn change_members(
        &self,
        next: impl FnOnce(&State, &Members) -> Option<Step>,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        if !self.leads() {
            self.raft.runtime_config().tick(true);
            return Ok(());
        }
        let Some(alone) = stop.run_until_cancelled(self.changing.lock()).await else { return Ok(()) };
        let present = members(&self.raft.metrics().borrow_watched());
        let step = next(&self.replica.state(), &present);
        // A single member needs no heartbeats, whose timer would wake the process 8 times a second.
        self.raft.runtime_config().tick(present.all.len() > 1 || step.is_some());
        let Some(step) = step else { return Ok(()) };
        tracing::info!(?step, "changing the membership");
        let (change, keeps_others) = match step {
            Step::Add(nodes) => (ChangeMembers::AddNodes(self.addresses_of(nodes)), true),
            Step::Vote(voters) => (ChangeMembers::ReplaceAllVoters(voters), true),
            Step::Address(node, address) => {
                let moved = BTreeMap::from([(node, BasicNode { addr: address.to_string() })]);
                (ChangeMembers::SetNodes(moved), false)
            }
            Step::Remove(nodes) => (ChangeMembers::RemoveNodes(nodes), false),
            Step::HandOver(next) => {
                drop(alone);
                let given = stop.run_until_cancelled(self.hand_over_to(next, HAND_OVER_TO_MAX)).await;
                if let Some(Err(reason)) = given {
                    tracing::warn!("leadership was not handed over: {reason}");
                }
                return Ok(());
            }
        };
        let changed = self.raft.change_membership(change, keeps_others).await;
        changed.map(drop).map_err(|error| error.to_string())
    }

    fn addresses_of(&self, nodes: BTreeSet<NodeId>) -> BTreeMap<NodeId, BasicNode> {
        let state = self.replica.state();
        let address = |node| state.node(node).and_then(|record| record.contact());
        let known = |node| BasicNode { addr: address(node).map(|a| a.to_string()).unwrap_or_default() };
        nodes.into_iter().map(|node| (node, known(node))).collect()
    }

    /// Makes another voter lead, through the present leader if that is another member. While a leader
    /// hands over, any voter may stand for election. If another one than `to` wins, it is asked to
    /// hand over in turn.
    ///
    /// # Errors
    /// The reason, when this is not possible or has not happened within `time`.
    pub async fn transfer(&self, to: NodeId, time: Duration) -> Result<(), String> {
        let deadline = tokio::time::Instant::now() + time;
        let mut reason = no_leader(None);
        loop {
            let (term, leader) = (self.numbers().term, self.leader_id());
            if leader == Some(to) {
                return Ok(());
            }
            if tokio::time::Instant::now() >= deadline {
                return Err(reason);
            }
            self.check_voter(to)?;
            let step = async {
                match leader {
                    Some(leader) if leader == self.node => self.hand_over_to(to, time).await,
                    Some(leader) => {
                        let answer: Result<Option<String>, _> =
                            self.ask_member(leader, &Question::GiveUp(to), time).await;
                        answer
                            .map_err(|error| format!("{} leads: {error}", self.name_of(leader)))?
                            .map_or(Ok(()), Err)
                    }
                    None => Ok(()),
                }?;
                self.next_leader(leader, term, time).await
            };
            match tokio::time::timeout_at(deadline, step).await {
                Ok(Ok(())) => {
                    if let Some(other) = self.leader_id().filter(|other| *other != to) {
                        reason = format!("{} was elected instead", self.name_of(other));
                    }
                }
                // The next attempt decides again: another member may lead by now.
                Ok(Err(error)) => {
                    reason = error;
                    tokio::time::sleep(PAUSE).await;
                }
                Err(_) => return Err(reason),
            }
        }
    }

    /// As the leader: asks another voter to stand for election at once, and waits until another member leads.
    ///
    /// # Errors
    /// This member does not lead, `to` does not vote or does not answer, or no other member was elected
    /// within `time`.
    pub async fn hand_over_to(&self, to: NodeId, time: Duration) -> Result<(), String> {
        if !self.leads() {
            return Err(format!("{} does not lead", self.name_of(self.node)));
        }
        self.check_voter(to)?;
        // Otherwise the others would have to elect one of themselves, while writes wait in vain.
        let heard = self.standing().1.get(&to).copied();
        if heard.is_none_or(|ms| ms > SILENCE_MAX_MS) {
            return Err(format!("{} does not answer", self.name_of(to)));
        }
        let term = self.numbers().term;
        self.raft.trigger().transfer_leader(to).await.map_err(|error| error.to_string())?;
        // If `to` does not take over, this member stands for election too.
        self.next_leader(Some(self.node), term, time).await?;
        (!self.leads()).ok_or_else(|| format!("{} was elected again", self.name_of(self.node)))
    }

    /// Whether a node votes, by the newest membership entry that this member has.
    pub fn votes(&self, node: NodeId) -> bool {
        self.raft.voter_ids().any(|voter| voter == node)
    }

    /// All nodes for which [`Self::votes`] is true.
    pub fn voter_ids(&self) -> BTreeSet<NodeId> {
        self.raft.voter_ids().collect()
    }

    /// Waits until it is agreed that a node does not vote. Returns false if this member has not learned that
    /// within `time`.
    pub async fn votes_no_more(&self, node: NodeId, time: Duration) -> bool {
        let gone = |metrics: &RaftMetrics<Types>| {
            let known = &metrics.membership_config;
            let votes = known.membership().voter_ids().any(|voter| voter == node);
            !votes && metrics.last_applied >= *known.log_id()
        };
        self.raft.wait(Some(time)).metrics(gone, "it does not vote").await.is_ok()
    }

    fn check_voter(&self, node: NodeId) -> Result<(), String> {
        self.votes(node).ok_or_else(|| format!("{} does not vote", self.name_of(node)))
    }

    /// Waits until a member other than `node` leads, or any member in a later term.
    async fn next_leader(&self, node: Option<NodeId>, term: u64, time: Duration) -> Result<(), String> {
        let other = |metrics: &RaftMetrics<Types>| {
            metrics.current_leader.is_some()
                && (metrics.current_leader != node || metrics.current_term > term)
        };
        let wait = self.raft.wait(Some(time)).metrics(other, "another leads").await;
        wait.map(drop).map_err(|_| "no other voter has been elected".to_owned())
    }

    /// Which members vote, and the milliseconds since each last answered the leader, as far as
    /// this member knows.
    pub fn standing(&self) -> (BTreeSet<NodeId>, BTreeMap<NodeId, u64>) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.membership_config.membership().voter_ids().collect(), ages(&metrics))
    }
}
