//! Every node sends heartbeats, and the leader watches for silent nodes. `liveness` makes
//! the decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::liveness::detector::Unanswered;
use crate::liveness::outage::Outage;
use crate::liveness::{Action, Detector, Downs, Settings, Standing};
use crate::raft::Consensus;
use crate::state::{Command, NodeChange, NodeId, NodeStatus, Proposal, Refusal};

/// Time between two checks of the leader.
const LOOK: Duration = Duration::from_millis(100);
/// Time between two checks of a member that does not lead or has no nodes to watch.
const IDLE_LOOK: Duration = Duration::from_millis(500);
/// Longest wait for a proposal of the leader. It is repeated if it is still due.
const PROPOSE_MAX: Duration = Duration::from_secs(1);
/// Most questions in flight.
const QUESTIONS_MAX: usize = 4096;

/// Whether nodes watch each other: there are several.
fn is_watched(consensus: &Consensus) -> bool {
    consensus.replica().state().has_leases()
}

/// Whether this is the only node, and is recorded as suspected or down. It sends no heartbeat that would
/// correct this.
fn is_alone_and_not_up(consensus: &Consensus) -> bool {
    let state = consensus.replica().state();
    !state.has_leases()
        && state.node(consensus.node()).is_some_and(|node| node.offer.status != NodeStatus::Up)
}

/// Sends heartbeats until `stop`.
pub async fn beat(consensus: Consensus, stop: CancellationToken) {
    let settings = Settings::default();
    let mut replies: JoinSet<()> = JoinSet::new();
    let clock = consensus.clock().clone();
    let period = Duration::from_millis(settings.heartbeat_ms);
    // Send the first one at once: after a restart the node's lease is running out.
    loop {
        while replies.try_join_next().is_some() {}
        let was_cut_off = is_watched(&consensus) && !send(&consensus, &mut replies);
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = clock.beat(period) => {}
            // The leader counts this node as silent until a heartbeat says that a majority replies.
            true = connects(&consensus, &mut replies), if was_cut_off => {}
        }
    }
}

/// Waits until a majority has replied. Returns false if all heartbeats have ended without that.
async fn connects(consensus: &Consensus, replies: &mut JoinSet<()>) -> bool {
    while replies.join_next().await.is_some() {
        if consensus.pulse().holder().is_connected(consensus.clock().boottime_ms()) {
            return true;
        }
    }
    false
}

/// Sends a heartbeat to each voter. Returns whether it says that a majority replies to this node.
fn send(consensus: &Consensus, replies: &mut JoinSet<()>) -> bool {
    let voters = consensus.electorate();
    let (number, connected) = {
        let settings = Settings::of(&consensus.replica().state());
        let mut holder = consensus.pulse().holder();
        holder.set(settings);
        let now_ms = consensus.clock().boottime_ms();
        (holder.beat(now_ms, &voters), holder.is_connected(now_ms))
    };
    for voter in voters.voters() {
        let consensus = consensus.clone();
        replies.spawn(async move {
            // Ignore a voter that cannot be reached: the next heartbeat tries again.
            if let Ok(reply) = consensus.beat(voter, connected).await {
                let voters = consensus.electorate();
                consensus.pulse().reply(number, reply, &voters);
            }
        });
    }
    connected
}

/// How long the set of given-up nodes is used again while the state stays the same. Time alone may
/// change the set.
const GIVE_UP_LOOK_MS: u64 = 1_000;

/// The work of a leader during one term.
struct Watch {
    consensus: Consensus,
    settings: Settings,
    detector: Arc<Mutex<Detector>>,
    questions: JoinSet<()>,
    /// Suspicions for which it was logged why the node is not declared down.
    logged: BTreeMap<NodeId, u64>,
    /// The nodes that were given up because of their agents, the revision for which that was
    /// determined, and when.
    given_up: (BTreeSet<NodeId>, u64, u64),
}

/// Watches for silent nodes for as long as this node leads, until `stop`.
pub async fn detect(consensus: Consensus, stop: CancellationToken) {
    let mut pause = IDLE_LOOK;
    let mut term = None;
    let mut watch = None;
    let mut downs = Downs::default();
    let mut outage = Outage::default();
    follow(&mut outage, &consensus);
    let clock = consensus.clock().clone();
    while stop.run_until_cancelled(clock.beat(pause)).await.is_some() {
        let now_ms = clock.boottime_ms();
        // Also while another node leads: this one may lead next.
        downs.look(now_ms, consensus.replica().state().nodes().map(|node| node.offer.down_revision));
        follow(&mut outage, &consensus);
        let leads = consensus.leading_term();
        if leads != term {
            watch = None;
            term = leads;
        }
        // A leader that no longer votes gets no heartbeats, and is about to hand over.
        let window_ms = consensus.replica().state().down_window_ms();
        let votes = || consensus.electorate().voters().contains(&consensus.node());
        pause = IDLE_LOOK;
        if leads.is_some() && is_watched(&consensus) && votes() {
            pause = LOOK;
            let watch = watch.get_or_insert_with(|| Watch::new(consensus.clone()));
            stop.run_until_cancelled(watch.look(downs.settled(now_ms, window_ms), &outage)).await;
        } else if leads.is_some() && is_alone_and_not_up(&consensus) {
            let clear = Command::Node { node: consensus.node(), change: NodeChange::Clear };
            stop.run_until_cancelled(super::propose(&consensus, vec![clear])).await;
        }
    }
}

/// Notes whether a majority replies, and which nodes are back.
fn follow(outage: &mut Outage, consensus: &Consensus) {
    let now_ms = consensus.clock().boottime_ms();
    let reached_ms =
        if is_watched(consensus) { consensus.pulse().holder().reached_ms() } else { Some(now_ms) };
    // After a crash, the log may have voters that the stored state lacks.
    outage.look(now_ms, reached_ms, || {
        consensus.standings().into_keys().chain(consensus.electorate().voters()).collect()
    });
    let voter = consensus.pulse().voter();
    outage.note_returns(now_ms, |node, since_ms| voter.has_heard(now_ms, node, since_ms));
}

fn locked(detector: &Mutex<Detector>) -> std::sync::MutexGuard<'_, Detector> {
    ignore_poison(detector.lock())
}

impl Watch {
    fn new(consensus: Consensus) -> Self {
        let settings = Settings::of(&consensus.replica().state());
        let detector = Arc::new(Mutex::new(Detector::new(settings)));
        Self {
            consensus,
            settings,
            detector,
            questions: JoinSet::new(),
            logged: BTreeMap::new(),
            given_up: Default::default(),
        }
    }

    async fn look(&mut self, settled: u64, outage: &Outage) {
        while self.questions.try_join_next().is_some() {}
        let standings = self.consensus.standings();
        self.logged.retain(|node, suspicion| standings.get(node).is_some_and(|s| s.suspicion == *suspicion));
        let actions = self.decide(&standings, settled);
        let mut changes = Vec::new();
        for action in actions {
            match action {
                Action::Probe { node, via } => self.probe(node, &via),
                Action::Ask { node, suspicion, voters } => {
                    voters.into_iter().for_each(|voter| self.ask(voter, node, suspicion));
                }
                Action::Suspect(node) => changes.push((node, NodeChange::Suspect)),
                Action::Clear(node) => changes.push((node, NodeChange::Clear)),
                Action::Down { node, suspicion } => {
                    if self.may_be_down(node, suspicion, settled, outage) {
                        changes.push((node, NodeChange::Down { suspicion, settled }));
                    }
                }
            }
        }
        let proposals = changes.into_iter().map(|(node, change)| self.propose(node, change));
        futures::future::join_all(proposals).await;
    }

    fn decide(&mut self, standings: &BTreeMap<NodeId, Standing>, settled: u64) -> Vec<Action> {
        let (voters, now_ms) = (self.consensus.electorate(), self.consensus.clock().boottime_ms());
        {
            // Not at each check: this searches room for all VMs of a host, with the state locked.
            let state = self.consensus.replica().state();
            let (_, revision, at_ms) = &self.given_up;
            if *revision != state.revision() || now_ms.saturating_sub(*at_ms) >= GIVE_UP_LOOK_MS {
                let nodes = state.given_up(settled);
                self.given_up = (nodes, state.revision(), now_ms);
            }
        }
        let mut voter = self.consensus.pulse().voter();
        voter.votes_since(now_ms, voters.since);
        voter.retain(|node| standings.contains_key(&node));
        let mut detector = locked(&self.detector);
        detector.give_up(self.given_up.0.clone());
        detector.tick(now_ms, standings, &voters, &voter)
    }

    fn probe(&mut self, node: NodeId, via: &[NodeId]) {
        tracing::info!(node = node.0, ?via, "a node is silent: asking other nodes to reach it");
        for via in via.iter().copied() {
            let (consensus, detector) = (self.consensus.clone(), Arc::clone(&self.detector));
            self.questions.spawn(async move {
                if consensus.reaches_via(via, node).await {
                    locked(&detector).reached(consensus.clock().boottime_ms(), node);
                }
            });
        }
    }

    fn ask(&mut self, voter: NodeId, node: NodeId, suspicion: u64) {
        // Questions that are left out are asked at a later check.
        if self.questions.len() >= QUESTIONS_MAX {
            return;
        }
        let (consensus, detector) = (self.consensus.clone(), Arc::clone(&self.detector));
        self.questions.spawn(async move {
            let Ok(answer) = consensus.ask_unanswered(voter, node, suspicion).await else { return };
            let Some(for_ms) = answer.for_ms else { return };
            let unanswered =
                Unanswered { for_ms, at_ms: consensus.clock().boottime_ms(), electorate: answer.electorate };
            locked(&detector).add_answer(node, suspicion, voter, unanswered);
        });
    }

    fn may_be_down(&mut self, node: NodeId, suspicion: u64, settled: u64, outage: &Outage) -> bool {
        let now_ms = self.consensus.clock().now_ms();
        let checked = self.consensus.replica().state().check_down(node, suspicion, settled, now_ms);
        if let Err(refusal @ Refusal::TooManyDown { .. }) = &checked
            && self.logged.insert(node, suspicion).is_none()
        {
            tracing::error!(node = node.0, "a silent node is not declared down: {refusal}");
        }
        if checked.is_ok() && outage.awaits(node) {
            if self.logged.insert(node, suspicion).is_none() {
                tracing::warn!(
                    name = self.consensus.name_of(node),
                    "a node is missing since an outage of the cluster, and gets some minutes to return; if it \
                     is dead: blixard node down --force NAME"
                );
            }
            return false;
        }
        checked.is_ok()
    }

    async fn propose(&self, node: NodeId, change: NodeChange) {
        let name = self.consensus.name_of(node);
        let command = Command::Node { node, change: change.clone() };
        let proposal = Proposal { now_ms: self.consensus.clock().now_ms(), key: None, by: None, command };
        match tokio::time::timeout(PROPOSE_MAX, self.consensus.propose(proposal)).await {
            // Log this only now: a leader that is cut off would otherwise log it about every node,
            // again and again.
            Ok(Ok((_, Ok(_)))) => match &change {
                NodeChange::Suspect => tracing::warn!(name, "a node or its agent does not answer: suspected"),
                NodeChange::Down { .. } => {
                    let lease_ms = self.settings.lease_ms;
                    tracing::error!(
                        name,
                        lease_ms,
                        "a node is down: its lease has ended, and its VMs may be started elsewhere"
                    );
                }
                _ => tracing::info!(name, "a node answers again"),
            },
            Ok(Ok((_, Err(refusal)))) => tracing::info!(name, "a node keeps its status: {refusal}"),
            Ok(Err(error)) => tracing::debug!(name, "cannot propose the new status of a node: {error}"),
            Err(_) => tracing::debug!(name, "the new status of a node was not agreed on in time"),
        }
    }
}
