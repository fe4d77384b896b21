//! Stands in for the part of a node that copies disks and memory, which needs descriptors and threads. It
//! takes the same steps in the same order, and makes the same proposals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blixard_api::MoveId;
use blixard_api::moves::{MovePhase, MoveProgress};
use blixard_node::raft::Consensus;
use blixard_node::state::moves::{MoveCommand, MoveFailure};
use blixard_node::state::{Command, NodeId, Proposal};
use blixard_util::locks::ignore_poison;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::host::Host;
use crate::host::moves::{Flaw, Refused};
use crate::network::Network;
use crate::trace::Trace;

/// Time between two attempts of a request or a proposal.
const AGAIN: Duration = Duration::from_millis(50);
/// Longest wait for an agent, or for a path that is cut.
const PATIENCE: Duration = Duration::from_secs(10);

/// How far the source has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Its agent has described the group.
    Described,
    /// The target has blank disks and a receiver.
    Prepared,
    /// The first round is copied.
    Copied,
    /// The guest is paused.
    Sealed,
    /// The target has everything, and the handover is not proposed yet.
    Complete,
}

#[derive(Default)]
struct Shared {
    hosts: BTreeMap<NodeId, Arc<Host>>,
    steps: BTreeMap<MoveId, Step>,
}

/// The hosts of all nodes, and the step of each move. Clones are the same one.
#[derive(Clone, Default)]
pub struct Fleet(Arc<Mutex<Shared>>);

impl Fleet {
    fn shared(&self) -> MutexGuard<'_, Shared> {
        ignore_poison(self.0.lock())
    }

    /// Records the host of a node.
    pub fn add(&self, node: NodeId, host: Arc<Host>) {
        self.shared().hosts.insert(node, host);
    }

    /// The last step that the source of a move has taken.
    pub fn step(&self, id: MoveId) -> Option<Step> {
        self.shared().steps.get(&id).copied()
    }
}

type Failure = (MoveFailure, &'static str);

/// Drives the outgoing moves of one run of a node.
#[derive(Clone)]
pub struct Mover {
    /// The node.
    pub consensus: Consensus,
    /// Its host.
    pub host: Arc<Host>,
    /// The other hosts.
    pub fleet: Fleet,
    /// The paths to them.
    pub network: Network,
    /// The trace of events.
    pub trace: Trace,
}

impl Mover {
    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let mut revisions = self.consensus.replica().revisions();
        let mut begun = BTreeSet::new();
        loop {
            revisions.mark_unchanged();
            for (id, to) in self.outgoing() {
                if begun.insert(id) {
                    tokio::spawn(stop.clone().run_until_cancelled_owned(self.clone().drive(id, to)));
                }
            }
            if !matches!(stop.run_until_cancelled(revisions.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    fn outgoing(&self) -> Vec<(MoveId, NodeId)> {
        let (state, node) = (self.consensus.replica().state(), self.consensus.node());
        let own = state.moves().filter(|it| it.from == node && it.phase == MovePhase::Copying);
        own.map(|it| (it.id, it.to)).collect()
    }

    fn copies(&self, id: MoveId) -> bool {
        self.consensus.replica().state().move_record(id).is_some_and(|it| it.phase == MovePhase::Copying)
    }

    async fn drive(self, id: MoveId, to: NodeId) {
        let command = match self.copy(id, to).await {
            Ok(()) => MoveCommand::HandOver { id },
            Err((kind, reason)) => MoveCommand::Fail { id, reason: reason.into(), kind },
        };
        self.trace.note(format_args!("{} proposes {command:?}", self.consensus.node()));
        while self.copies(id) && !self.host.has_flaw(Flaw::NeverEnds) {
            self.propose(command.clone()).await;
            sleep(AGAIN).await;
        }
    }

    async fn propose(&self, command: MoveCommand) {
        let now_ms = self.consensus.clock().now_ms();
        let proposal = Proposal { now_ms, key: None, by: None, command: Command::Move(command) };
        // The state shows what has become of it.
        self.consensus.propose(proposal).await.ok();
    }

    async fn copy(&self, id: MoveId, to: NodeId) -> Result<(), Failure> {
        let target = self.fleet.shared().hosts.get(&to).cloned().ok_or((MoveFailure::Other, "no target"))?;
        let reach = || self.network.reaches(self.consensus.node(), to).ok_or(Refused::NotNow);
        self.patiently(id, || self.host.describe(id)).await?;
        self.pass(id, Step::Described).await;
        self.patiently(id, || reach().and_then(|_| target.prepare(id))).await?;
        let runs = || reach().map(|run| (run, self.host.agent_run(), target.agent_run()));
        let first = self.patiently(id, runs).await?;
        // The streams break when one of the processes that hold them ends.
        let connected = || match runs()? {
            now if now == first => Ok(()),
            _ => Err(Refused::ForGood("the connection is broken")),
        };
        self.pass(id, Step::Prepared).await;
        let mut cargo = self.patiently(id, || connected().and_then(|()| self.host.read(id))).await?;
        let progress = MoveProgress { round: 1, ..MoveProgress::default() };
        self.propose(MoveCommand::Progress { id, progress }).await;
        self.pass(id, Step::Copied).await;
        if let Some(kind) = self.host.obstacle() {
            return Err((kind, "an obstacle"));
        }
        self.patiently(id, || connected().and_then(|()| self.host.seal(id))).await?;
        self.pass(id, Step::Sealed).await;
        if !self.host.has_flaw(Flaw::SkipsLastRound) {
            cargo = self.patiently(id, || connected().and_then(|()| self.host.read(id))).await?;
        }
        self.patiently(id, || connected().and_then(|()| target.complete(id, cargo.clone()))).await?;
        self.pass(id, Step::Complete).await;
        Ok(())
    }

    /// Records a step, and lets time pass in which faults can strike.
    async fn pass(&self, id: MoveId, step: Step) {
        self.trace.note(format_args!("move {id}: {step:?}"));
        self.fleet.shared().steps.insert(id, step);
        sleep(self.host.delay(30..=200)).await;
    }

    async fn patiently<T>(&self, id: MoveId, request: impl Fn() -> Result<T, Refused>) -> Result<T, Failure> {
        let until = Instant::now() + PATIENCE;
        loop {
            match request() {
                Ok(reply) => return Ok(reply),
                Err(Refused::ForGood(reason)) => return Err((MoveFailure::Other, reason)),
                Err(Refused::NotNow) if Instant::now() < until && self.copies(id) => sleep(AGAIN).await,
                Err(Refused::NotNow) => return Err((MoveFailure::Other, "there is no answer")),
            }
        }
    }
}
